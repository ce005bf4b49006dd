"""Building blocks for HTTP servers, health checks, and TLS."""
