"""Ports, certificates, and low-level clients."""
