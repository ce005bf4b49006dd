"""Connects failures to the changes before them: the timeline, failing services, suspects, and undo."""
