"""Histories, summaries, and explanations for the APIs and the console. They never change the catalog."""
