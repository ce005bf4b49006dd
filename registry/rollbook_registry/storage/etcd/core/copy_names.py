"""The names by which the local copy of etcd is recognized.

A registry that uses SQLite also looks for the copy, so these names are kept apart from the etcd client.
"""

from typing import Final

ETCD_COPY_FILE: Final = "etcd-copy.db"

ORIGIN_KEY: Final = ".origin"
"""The key that identifies the source of the copy.

Rollbook never stores this key in etcd, so it cannot collide with a copied record. It is written last, so that
an incomplete copy is never used.
"""
