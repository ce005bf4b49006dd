"""Caches the instance lists of the services that the application calls, and picks from them."""
