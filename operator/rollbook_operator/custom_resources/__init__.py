"""Reconciles Rollbook's custom resources: ServiceRegistration, ExternalInstance and ServicePolicy.

``tracker`` delivers the resources to ``controller``, which runs the reconciliation loop and reports the
results as status conditions. ExternalInstances and ServicePolicies become durable records, which
``record_sync`` writes through the registry's HTTP API. A ServiceRegistration has no record of its own.
Instead, ``rollbook_operator.core.service_registrations`` translates it to annotations, which the pod
controller applies to the selected pods.
"""
