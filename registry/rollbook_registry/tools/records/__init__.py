"""The ``rollbook-records`` command, which exports, imports, and moves durable records."""
