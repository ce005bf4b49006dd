"""Minimal servers that show the best result that a library can achieve on this machine."""
