"""Lightweight clients that generate load."""
