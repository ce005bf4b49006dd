"""The size of a registry at all of its limits, with SQLite. See :mod:`benchmarks.capacity`."""

import functools

from benchmarks import capacity

run = functools.partial(capacity.measure, with_etcd=False)
