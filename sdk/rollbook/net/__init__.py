"""Registry addresses, DNS lookups, and the HTTP and WebSocket clients."""
