"""The decisions of a staged rollout: which clients to select, and whether they cope with the new content.

``driver`` runs the steps, ``selection`` chooses their clients, and ``judge`` decides whether they pass.
"""
