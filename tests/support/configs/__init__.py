"""Configuration centers, sample content, archives, and manifests."""
