"""The size of a registry at all of its limits, with the bundled etcd."""

import functools

from benchmarks.capacity import installation

run = functools.partial(installation.measure, with_etcd=True)
