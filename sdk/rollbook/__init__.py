"""The Python SDK for Rollbook, a service discovery and configuration server for Kubernetes.

Most applications need only two names::

    from rollbook import Client, Entry

The public API consists of this module, the ``balance`` package with its modules, and the modules ``client``,
``configs``, ``errors``, ``events``, ``model``, ``patterns``, ``selector``, ``subscription`` and ``timeouts``.
The other modules without a leading underscore, including the submodules of ``model``, are shared with
Rollbook's own programs and can change in any release. Modules with a leading underscore are private to this
package.

Rollbook's programs use this package for the data model and the session protocol. The data model needs neither
asyncio nor ssl, which are slow to import, so :class:`Client` and the subscription classes load on first use.
"""

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, Instance, ServiceCount
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
lazy from rollbook._waiters_and_coalescing import Update
lazy from rollbook.client import Client
lazy from rollbook.configs import ConfigSubscription, ConfigUpdate, ConfigVersion
lazy from rollbook.subscription import Matching, Selection, Subscription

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
