"""Nacos clients, a fake Nacos server, and bridges."""
