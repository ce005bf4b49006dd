"""Runs Rollbook's components as local processes against the test cluster's API server."""
