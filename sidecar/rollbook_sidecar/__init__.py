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

import importlib
import sys

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("sidecar")

# Two libraries import modules that the sidecar never uses: websockets needs importlib.metadata only in a
# development build, and structlog needs pickle only to serialize a logger. Loading the files that define
# these two names while all imports are lazy saves about 0.7 MiB.
_import_mode = sys.get_lazy_imports()
sys.set_lazy_imports("all")
_ = importlib.import_module("structlog").PrintLogger
_ = importlib.import_module("websockets").__version__
sys.set_lazy_imports(_import_mode)
