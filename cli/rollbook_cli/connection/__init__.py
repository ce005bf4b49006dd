"""Chooses a server, and sends requests to its HTTP API."""
