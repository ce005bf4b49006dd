"""Declarative management of durable records, for ``rollbook apply``, ``export`` and ``diff -f``.

``schema`` defines one record type for each kind of manifest. ``file_loading`` reads manifests into these
types, with the help of ``documents``, ``yaml_documents`` and ``validation``. ``registry_requests`` converts
the registry's data to the same types, so ``changes`` can compare them with a simple equality test.
``prune_inventory`` tracks the records that ``prune`` may delete.
"""
