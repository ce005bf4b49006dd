"""The bridge, which keeps Rollbook in sync with a Nacos server or with another Rollbook installation.

The bridge stores nothing and has no leader. Every replica reads both sides and publishes the same copies,
which both sides merge, so replicas can be replaced one at a time without removing an instance.

The ``remote`` package is the client for the other side. ``services`` and ``configs`` each contain a core that
decides what to copy and a synchronizer that applies the result. Both report to ``status``.
"""

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("bridge")
