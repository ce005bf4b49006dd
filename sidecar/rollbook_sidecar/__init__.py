"""The sidecar, which registers an application and gives it service discovery on localhost.

The sidecar keeps one session open to a registry and serves the application from memory, so lookups continue
to work during a registry outage. Because a copy runs in every pod, memory use matters: aiohttp, the proxy,
the configuration code and prometheus_client are all imported on first use, and the xDS server is imported
only if it is enabled.

``cli`` is the entry point, and ``app`` wires the following packages together. Each package imports only from
those below it:

- ``api`` serves lookups and the kubelet hooks, ``proxy`` forwards HTTP requests to other services, and
  ``xds`` sends instance lists to gRPC clients. They do not import one another.
- ``configs`` caches configurations and writes them to files, and ``lifecycle`` registers, checks and drains
  the application.
- ``discovery`` caches the instance lists of other services and picks from them.
- ``transport`` is the HTTP server.
"""

from rollbook_common.program.lean_imports import use_lean_imports
lazy from rollbook_common.program.extras import check_extra_packages

use_lean_imports()
check_extra_packages("sidecar")  # noqa: TID255  # the import must follow the call above
