"""A client for querying and changing the membership of an etcd cluster."""

import asyncio
import base64
import contextlib
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
import msgspec

from rollbook.model.identifiers import format_url_host
from rollbook_registry.tools.etcd.joining import EtcdMember, MemberAnswers

CLUSTER_REQUEST_TIMEOUT: Final = aiohttp.ClientTimeout(total=5.0)
"""Long enough to outlast a leader election, since membership changes need a quorum."""

UNKNOWN_HOST_ERRORS: Final = {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)}

MEMBERSHIP_LOCK: Final = base64.b64encode(b"rollbook-etcd/members").decode()

MEMBERSHIP_LOCK_TTL: Final = 30


class EtcdClusterError(Exception):
    pass


class _MemberList(msgspec.Struct):
    members: list[EtcdMember] = []


class _GrantedLease(msgspec.Struct):
    id: str = msgspec.field(name="ID")


# The peer endpoint uses a different field name for member IDs. They are not needed, so they stay unset.
_decode_peer_list = msgspec.json.Decoder(list[EtcdMember]).decode
_decode_member_list = msgspec.json.Decoder(_MemberList, strict=False).decode
_decode_granted_lease = msgspec.json.Decoder(_GrantedLease).decode


class EtcdClusterClient:
    """A membership client. ``domain`` is appended to host names for DNS lookups; see `search_domain`."""

    def __init__(self, http: aiohttp.ClientSession, context: ssl.SSLContext, *, domain: str = "") -> None:
        self._http = http
        self._context = context
        self._domain = domain

    async def query_members(self, urls: Sequence[str]) -> MemberAnswers:
        found = await asyncio.gather(*(self._query_member(url) for url in urls))
        unreachable = [url for url, members in zip(urls, found, strict=True) if members is None]
        return MemberAnswers([members for members in found if members], unreachable)

    async def _query_member(self, url: str) -> list[EtcdMember] | None:
        """Ask one member for its member list.

        Return an empty list if the member is definitely not running, or ``None`` if its state is unknown.
        """
        host, port = urlsplit(url).hostname or "", urlsplit(url).port
        loop = asyncio.get_running_loop()
        try:
            addresses = await loop.getaddrinfo(host + self._domain, port, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            return [] if error.errno in UNKNOWN_HOST_ERRORS else None
        try:
            # Connect by IP address and verify the short name, because certificates omit the full name.
            async with self._http.get(
                f"https://{format_url_host(str(addresses[0][4][0]))}:{port}/members",
                ssl=self._context,
                server_hostname=host,
                timeout=CLUSTER_REQUEST_TIMEOUT,
            ) as response:
                return _decode_peer_list(await response.read())
        except aiohttp.ClientConnectorError as error:
            return [] if error.os_error.errno == errno.ECONNREFUSED else None
        except aiohttp.ClientError, TimeoutError, msgspec.MsgspecError:
            return None

    async def list_members(self, urls: Sequence[str]) -> list[EtcdMember]:
        return await self._request_members(urls, "list", {"linearizable": True})

    async def remove_member(self, urls: Sequence[str], member: int) -> list[EtcdMember]:
        return await self._request_members(urls, "remove", {"ID": str(member)})

    async def add_member(self, urls: Sequence[str], peer_url: str) -> list[EtcdMember]:
        # etcd rejects this request while any other member is down.
        return await self._request_members(urls, "add", {"peerURLs": [peer_url]})

    @contextlib.asynccontextmanager
    async def lock_membership(self, urls: Sequence[str]) -> AsyncIterator[None]:
        """Hold a lock in etcd that serializes membership changes.

        Raises:
            EtcdClusterError: The lock could not be acquired, typically because another member holds it.
        """
        lease = _decode_granted_lease(
            await self._post_to_any_member(urls, "lease/grant", {"TTL": str(MEMBERSHIP_LOCK_TTL)})
        ).id
        try:
            await self._post_to_any_member(urls, "lock/lock", {"name": MEMBERSHIP_LOCK, "lease": lease})
            yield
        finally:
            # Revoking the lease releases the lock, or cancels a pending request for it.
            with contextlib.suppress(EtcdClusterError):
                await self._post_to_any_member(urls, "lease/revoke", {"ID": lease})

    async def _request_members(
        self, urls: Sequence[str], action: str, body: dict[str, Any]
    ) -> list[EtcdMember]:
        return _decode_member_list(
            await self._post_to_any_member(urls, f"cluster/member/{action}", body)
        ).members

    async def _post_to_any_member(self, urls: Sequence[str], path: str, body: dict[str, Any]) -> bytes:
        reason = "no etcd member is available"
        for url in urls:
            try:
                async with self._http.post(
                    f"{url}/v3/{path}", json=body, ssl=self._context, timeout=CLUSTER_REQUEST_TIMEOUT
                ) as response:
                    data = await response.read()
                    if response.ok:
                        return data
                    reason = f"{url} returned an error: {data.decode(errors='replace').strip()}"
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                reason = f"{url} did not respond: {str(error) or type(error).__name__}"
        raise EtcdClusterError(reason)


def search_domain(host: str) -> str:
    """Return the suffix that turns ``host`` into an absolute DNS name, or an empty string if it is unknown.

    For a short name such as ``etcd-1.etcd``, a pod's resolver tries several search domains and then external
    name servers, which may not respond. An absolute name needs only one query to the cluster's DNS server.
    """
    full = socket.getfqdn()
    return full.removeprefix(host) + "." if full.startswith(f"{host}.") else ""
