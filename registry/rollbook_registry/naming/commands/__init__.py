"""The commands that change the catalog."""
