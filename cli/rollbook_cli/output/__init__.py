"""Reports command results as tables, JSON, YAML, full-screen views and exit codes."""
