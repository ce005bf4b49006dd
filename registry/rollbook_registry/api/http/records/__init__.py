"""Routes for persistent instances, overrides, service settings, and namespaces.

These are durable records: reads are served from the replica's in-memory copy, and writes are acknowledged
only after the store has committed them. Writes support dry runs. They require an administrator or, with
``--service-roles``, write access to the service.
"""
