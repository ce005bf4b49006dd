"""The size of a registry at all of its limits, with SQLite."""

import functools

from benchmarks.capacity import installation

run = functools.partial(installation.measure, with_etcd=False)
