"""Detects misspelled namespaces on Kubernetes, because no pod would ever read what is written to them."""

import asyncio
import re
import time
from collections.abc import Callable
from typing import Final
lazy import difflib

import aiohttp
import structlog

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.patterns import WILDCARD
from rollbook.phrases import Phrase
from rollbook_common.api.namespace_titles import find_intended_namespaces
from rollbook_common.kubernetes.namespace_registration_rules import KUBERNETES_NAMESPACE_REGEX
from rollbook_common.nacos.namespace_aliases import POD_NAMESPACE
from rollbook_common.program.pacing import paced
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.api.settings import ApiSettings
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.auth.core.role_records import READ
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.reports.namespaces import find_namespaces
lazy from rollbook_registry.auth.api_server_client import ApiServerClient, ApiServerError

log = structlog.get_logger("rollbook.api")

LOOKUP_TIMEOUT: Final = 2.0
RETRY_DELAY: Final = 5.0
"""Seconds to skip lookups after one fails, so that a batch of writes waits for only one timeout."""

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class KnownNamespaces:
    """Decides whether a namespace is known, so that writes to other namespaces can be rejected.

    A namespace is known if it exists in Kubernetes, if it has records, or if a rule, an alias, or one of the
    client's roles refers to it. If that cannot be determined, the write is accepted.

    Args:
        get_kube_api: Returns the API server's client, which exists only with ``--auth kubernetes``.
    """

    def __init__(
        self,
        settings: ApiSettings,
        catalog: Catalog,
        configs: ConfigCenter,
        services: ServiceAccess,
        get_kube_api: Callable[[], ApiServerClient | None] = lambda: None,
    ) -> None:
        self.is_on_kubernetes = bool(settings.namespace_rules.rules) or settings.has_service_accounts
        self.get_kube_api = get_kube_api
        self._rules = settings.namespace_rules
        named = {rule.registry_namespace(rule.kubernetes_namespace) for rule in self._rules.rules}
        named |= {alias.namespace for alias in settings.namespace_aliases}
        self._named = named - {WILDCARD, POD_NAMESPACE}
        """The namespaces that rules and aliases refer to by name, rather than through a wildcard."""
        self._aliases = settings.namespace_aliases
        self._catalog = catalog
        self._configs = configs
        self._services = services
        self._lookup_lock = asyncio.Lock()
        self._retry_at = 0.0

    async def find_problem(self, name: str, client: ClientIdentity) -> Problem | None:
        """Return the error for a write to a namespace, or ``None`` if the namespace may be intended."""
        if not self.is_on_kubernetes or await self._is_known(name, client):
            return None
        # Another replica may have just created the namespace.
        is_current = await self._configs.confirm_current()
        existing = find_namespaces(self._catalog, self._configs.catalog.counts)
        if name in existing or not is_current:
            return None
        # A namespace whose configurations have all been deleted is still known, so that the deletions can be
        # undone.
        async for key in paced(self._configs.catalog.list_keys()):
            if key.namespace == name:
                return None

        existing |= self._named
        if name != name.lower() and await self._exists_in_kubernetes(name.lower(), client):
            existing.add(name.lower())
        visible = {each.lower(): each for each in existing if self.is_visible(each, client)}
        # If the name is also another namespace's title, the CLI accepts it only with the id: prefix.
        argument = f"id:{name}" if self._find_titled(name) else name
        detail = Phrase(
            "namespace %(name)s does not exist in Kubernetes, and no rule, alias, or record refers to it. To "
            "create it, an administrator can run `%(command)s`",
            name=name,
            command=format_command(t"rollbook namespace set {argument}"),
        )
        if alias := next((str(each) for each in self._aliases if each.nacos_namespace == name), ""):
            detail = Phrase(
                "no pod would see namespace %(name)s, because the alias %(alias)s maps that name to another "
                "namespace. Write to that namespace instead",
                name=name,
                alias=alias,
            )
        elif similar := difflib.get_close_matches(name.lower(), visible, n=1):
            detail = Phrase("%(detail)s. Did you mean %(name)s?", detail=detail, name=visible[similar[0]])
        return Problem("bad_value", detail, field="namespace")

    async def is_preferred(self, name: str, client: ClientIdentity) -> bool:
        """Return whether pods read from the ID ``name``, and not from any namespace with that title."""
        if not self.is_on_kubernetes or not await self._is_read_by_pods(name, client):
            return False
        return not any([await self._is_read_by_pods(each, client) for each in self._find_titled(name)])

    def is_visible(self, name: str, client: ClientIdentity) -> bool:
        """Return whether a client is allowed to learn that a namespace exists."""
        return not self._services.is_enforced or any(
            access.make_namespace_filter(client, READ)(name)
            for access in (self._services, self._configs.access)
        )

    async def _is_known(self, name: str, client: ClientIdentity) -> bool:
        if name == DEFAULT_NAMESPACE or name in self._configs.catalog.counts or name in self._named:
            return True
        if (
            name in self._catalog.durable_records.namespaces
            or self._catalog.services.namespace_usage(name).services
        ):
            return True
        # Only administrators can create namespaces. If one of the client's roles refers to this namespace, an
        # administrator evidently intended it to exist.
        grants = (*self._services.list_grants(client), *self._configs.access.list_grants(client))
        if any(grant.namespace == name for grant, _ in grants):
            return True
        return await self._exists_in_kubernetes(name, client) is not False

    async def _is_read_by_pods(self, name: str, client: ClientIdentity) -> bool:
        access = self._rules.find_pod_access(name)
        if access == "denied":
            return False
        has_instances = self._catalog.services.namespace_usage(name).instances > 0
        if name in self._named or (access == "allowed" and has_instances):
            return True
        exists = await self._exists_in_kubernetes(name, client)
        # If Kubernetes cannot be queried, guess from the name. A UUID was probably generated by Nacos,
        # whereas any other name may be a Kubernetes namespace.
        return not _UUID.fullmatch(name) if exists is None else exists

    def _find_titled(self, name: str) -> list[str]:
        records = self._catalog.durable_records.namespaces
        return find_intended_namespaces(
            name, {id_: each.title for id_, each in records.items() if id_ != name}
        )

    async def _exists_in_kubernetes(self, name: str, client: ClientIdentity) -> bool | None:
        """Return whether a Kubernetes namespace exists, or ``None`` if that cannot be determined."""
        if not KUBERNETES_NAMESPACE_REGEX.fullmatch(name):
            return False
        kube_api = self.get_kube_api()
        if kube_api is None or client.role is Role.ANONYMOUS:
            return None
        # Send one request at a time, so that clients cannot flood the API server.
        async with self._lookup_lock:
            if time.monotonic() < self._retry_at:
                return None
            try:
                async with asyncio.timeout(LOOKUP_TIMEOUT):
                    await kube_api.get(f"/api/v1/namespaces/{name}")
            except (ApiServerError, aiohttp.ClientError, OSError, ValueError) as error:
                if str(error).startswith("404 NotFound"):
                    return False
                self._retry_at = time.monotonic() + RETRY_DELAY
                log.warning(
                    "namespace_lookup_failed",
                    detail=str(error) or type(error).__name__,
                    effect="writes to misspelled namespaces are accepted",
                )
                return None
        return True
