"""Service discovery, which runs the catalog on the event loop and delivers and saves its changes."""
