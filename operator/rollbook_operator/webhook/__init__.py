"""The mutating admission webhook that injects the sidecar into annotated pods when they are created.

The webhook runs as a separate process from the operator. It never rejects a pod: if it cannot inject a
sidecar, it admits the pod with a warning. ``admission_review`` handles admission requests, ``core.injection``
computes the patch, and ``certificate_manager`` maintains the serving certificate.
"""
