"""Reads the configurations in a MySQL script. This package needs sqlglot, so it is imported on demand."""
