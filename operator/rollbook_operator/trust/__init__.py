"""Keeps the registry's clients trusting its certificate when the CA changes.

``bundle`` decides which CAs are trusted, and ``delivery`` copies them to the pods. Both use only the
Kubernetes API, so they keep working when no client can connect to the registry.
"""
