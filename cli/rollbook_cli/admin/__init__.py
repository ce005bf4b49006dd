"""Commands that log in, and that administer replicas, namespaces, roles and users."""
