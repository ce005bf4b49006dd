"""A Kubernetes API client, and helpers for interpreting pods and namespace rules."""
