"""The start-up time and the memory usage of every program."""
