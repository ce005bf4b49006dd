"""Starts the processes under test, compares them with a baseline, and reports the results."""
