"""The logic of a staged rollout: which clients to select, and whether they work with the new content.

``driver`` runs the steps, ``selection`` chooses the clients for each step, and ``judge`` decides whether a
step has passed. ``client_failure_rules`` decides whether a selected client has failed.
"""
