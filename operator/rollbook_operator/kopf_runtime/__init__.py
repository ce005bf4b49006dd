"""Runs kopf inside the operator process. The handlers that kopf calls are in ``handlers``."""
