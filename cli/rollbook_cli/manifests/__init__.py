"""Declarative management of durable records, for ``rollbook apply``, ``export`` and ``diff -f``.

``schema`` defines one record type for each kind of manifest. ``files`` reads manifests into these types, with
the help of ``documents``, ``yaml_documents`` and ``validation``. ``stored_records`` converts the registry's
data to the same types, so ``apply`` can detect changes with a simple equality test. ``inventory`` tracks the
records that ``apply --prune`` may delete.
"""
