"""The Python SDK for Rollbook, a service discovery and configuration server for Kubernetes.

Most applications need only two names::

    from rollbook import Client, Entry

The public API consists of this module, the ``balance`` package with its modules, and the modules ``client``,
``configs``, ``errors``, ``events``, ``model``, ``patterns``, ``selector``, ``subscription`` and ``timeouts``.
The other modules without a leading underscore, including the submodules of ``model``, are shared with
Rollbook's own programs and can change in any release. Modules with a leading underscore are private to this
package.

Rollbook's programs use this package for the data model and the session protocol. To keep that import cheap,
:class:`Client` and the subscription classes are loaded on first use.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, Instance, ServiceCount
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern

if TYPE_CHECKING:
    from rollbook._waiters_and_coalescing import Update
    from rollbook.client import Client
    from rollbook.configs import ConfigSubscription, ConfigUpdate, ConfigVersion
    from rollbook.subscription import Matching, Selection, Subscription

__all__ = [
    "Balancing",
    "Client",
    "ConfigSubscription",
    "ConfigUpdate",
    "ConfigVersion",
    "Entry",
    "EntryRef",
    "Instance",
    "Matching",
    "Pattern",
    "Problem",
    "Selection",
    "ServiceCount",
    "ServiceKey",
    "Subscription",
    "Update",
    "__version__",
]

__version__ = "0.1.0"


_LAZY_EXPORTS: Final = {
    "Client": "client",
    "ConfigSubscription": "configs",
    "ConfigUpdate": "configs",
    "ConfigVersion": "configs",
    "Matching": "subscription",
    "Selection": "subscription",
    "Subscription": "subscription",
    "Update": "_waiters_and_coalescing",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Importing asyncio and ssl takes tens of milliseconds, and the data model needs neither.
    return getattr(importlib.import_module(f"{__name__}.{_LAZY_EXPORTS[name]}"), name)
