"""Fakes of the Kubernetes API, and Rollbook's programs running against them."""
