"""The registry program: its entry point, its settings, and the assembly of its components."""
