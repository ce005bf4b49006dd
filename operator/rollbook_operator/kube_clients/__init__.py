"""Kubernetes mechanisms that the controllers share: Events, leader election, and watches."""
