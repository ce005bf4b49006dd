"""A soak test that keeps changing a fleet of instances."""
