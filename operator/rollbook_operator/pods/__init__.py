"""Keeps the registry in sync with the cluster's pods.

Two watches feed the ``controller``: kopf's watch for pods that the webhook has labeled, and
``unmanaged_watch`` for all other pods. The ``reconciler`` periodically lists all pods to catch anything that
the watches missed. ``readiness_gates`` and ``silent_sidecars`` report registration status back to Kubernetes.
"""
