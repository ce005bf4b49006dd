"""The scheduling and the verdicts of health checks. These modules perform no I/O."""
