"""Computes the changes that the webhook makes to a pod. These modules perform no I/O."""
