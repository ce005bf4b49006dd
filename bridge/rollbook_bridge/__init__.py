"""The bridge, which keeps Rollbook in sync with a Nacos server or with another Rollbook installation.

The bridge is a client of both sides. It uses the SDK for Rollbook and the Nacos protocols for the remote
side, even if that is another Rollbook installation. It runs as a separate process so that a slow or faulty
remote side cannot stall the registry's event loop.

The bridge stores nothing and has no leader. Every replica reads both sides and publishes the same copies,
which both sides merge, so replicas can be replaced one at a time without removing an instance.

The client for the other side is ``rollbook_common.nacos_client``. ``services`` and ``configs`` each contain a
``copy_rules`` module that decides what to copy and a ``sync`` module that applies the result. Both report to
``status``.
"""

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("bridge")
