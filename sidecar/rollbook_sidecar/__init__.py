"""The sidecar, which registers an application and gives it service discovery on localhost.

The sidecar keeps one session open to a registry and serves the application from memory, so lookups continue
to work during a registry outage. Because a copy runs in every pod, memory use matters: aiohttp, the proxy,
the configuration code and prometheus_client are all imported on first use.

``app`` wires together the following parts:

- ``registration``, ``health`` and ``drain`` manage the lifecycle of the application's own instances.
- ``cache``, ``cache_file``, ``lookups`` and ``picker`` serve lookups of other services.
- ``proxy`` forwards HTTP requests to other services, with load balancing and retries.
- ``xds`` sends instance lists to gRPC clients, which balance their calls themselves.
- ``configs`` provides configurations on localhost and as files.
- ``http_server`` listens on the lookup and hooks ports, and ``kubelet_hooks`` implements the hooks.
"""

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("sidecar")
