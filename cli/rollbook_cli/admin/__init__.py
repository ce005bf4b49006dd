"""Commands that administer replicas, namespaces, roles and users."""
