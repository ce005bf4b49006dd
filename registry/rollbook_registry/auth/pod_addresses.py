"""Reads a pod's addresses from the Kubernetes API server, because a pod's token does not contain them."""

import asyncio
from typing import Final
from urllib.parse import quote

import aiohttp
import structlog

from rollbook_common.kubernetes.pods import has_finished, pod_addresses
from rollbook_registry.auth.api_server_client import ApiServerClient, ApiServerError
from rollbook_registry.auth.core.identity import ClientIdentity

log = structlog.get_logger("rollbook.auth")

LOOKUP_TIMEOUT: Final = 2.0
"""Seconds to wait for a pod's addresses. Nacos clients abandon a new connection after 3 seconds."""

POLL_INTERVAL: Final = 0.5

RESULT_TTL: Final = 5.0
"""Seconds for which a pod's connections share one lookup, so that a pod cannot flood the API server."""


class PodAddressLookup:
    def __init__(self, api: ApiServerClient) -> None:
        self._api = api
        self._lookups: dict[str, asyncio.Task[tuple[str, ...]]] = {}

    async def find_addresses(self, identity: ClientIdentity) -> tuple[str, ...]:
        """Return the addresses of the client's pod, or an empty tuple if they cannot be determined."""
        uid = identity.pod_uid
        if uid not in self._lookups:
            self._lookups[uid] = asyncio.create_task(self._wait_for_addresses(identity), name="pod addresses")
            asyncio.get_running_loop().call_later(RESULT_TTL, self._lookups.pop, uid)
        return await asyncio.shield(self._lookups[uid])

    def close(self) -> None:
        for lookup in self._lookups.values():
            lookup.cancel()

    async def _wait_for_addresses(self, identity: ClientIdentity) -> tuple[str, ...]:
        path = f"/api/v1/namespaces/{quote(identity.kubernetes_namespace)}/pods/{quote(identity.pod_name)}"
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT):
                while True:
                    pod = await self._api.get(path)
                    status = pod.get("status") or {}
                    # A token can outlive its pod, whose name and address may then be reused.
                    if has_finished(pod) or pod["metadata"]["uid"] != identity.pod_uid:
                        return ()
                    if addresses := pod_addresses(status):
                        return addresses
                    # A container can start before the kubelet has published the pod's address.
                    await asyncio.sleep(POLL_INTERVAL)
        except (ApiServerError, aiohttp.ClientError, OSError, ValueError) as error:
            log.warning(
                "pod_address_unknown",
                who=identity.name,
                detail=str(error) or type(error).__name__,
                effect="the pod cannot register until it reconnects or the operator reports it",
            )
            return ()
