"""The routes for looking up, changing, and diagnosing services and their instances."""
