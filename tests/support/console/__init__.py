"""Browsers and sample data for the console."""
