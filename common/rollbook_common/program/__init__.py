"""Infrastructure that all Rollbook programs use, such as logging and metrics."""
