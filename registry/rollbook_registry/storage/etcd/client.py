"""An HTTP client for etcd's JSON gateway, with failover between members.

A failed read is always retried on the next member. A transaction is retried only if it definitely was not
executed, either because no connection was established or because the response says so. etcd does not
deduplicate transactions, so executing one twice could overwrite a change that another replica committed in
between. `EtcdCommitter` repeats the writes whose preconditions rule that out.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from typing import Any, Final, Self

import aiohttp
import msgspec
import structlog

from rollbook_registry.storage.core.interface import StoreOutcome
from rollbook_registry.storage.etcd.core import json_codec
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdEndpoints, EtcdTlsContext

log = structlog.get_logger("rollbook.registry")


CONNECTION_KEEPALIVE: Final = 30.0

_HEADERS: Final = {
    "Content-Type": "application/json",
    # Make a member without a leader reject requests and close watches, like WithRequireLeader in clientv3.
    "Grpc-Metadata-hasleader": "true",
}

_NO_LEADER_TEXTS: Final = ("no leader", "proposal dropped")
"""Errors from a member that has no leader. They guarantee that the request was not executed."""

_STALE_TOKEN_TEXTS: Final = (
    "invalid auth token",
    "auth store is old",
    "user name is empty",
    "revision in header is old",
)
"""Errors that call for a new auth token. They are matched by message because their codes are ambiguous."""


class EtcdError(Exception):
    """A failed request. If ``may_be_done`` is true, etcd may have executed it despite the error."""

    def __init__(
        self,
        outcome: StoreOutcome,
        text: str,
        *,
        may_be_done: bool = False,
        fault: json_codec.EtcdErrorBody | None = None,
    ) -> None:
        super().__init__(text)
        self.outcome = outcome
        self.may_be_done = may_be_done
        self.fault = fault

    def has_text(self, text: str) -> bool:
        return self.fault is not None and text in self.fault.message

    def copy_error(self) -> EtcdError:
        return EtcdError(self.outcome, str(self), may_be_done=self.may_be_done, fault=self.fault)


class NoLeaderError(EtcdError):
    pass


class ResponseTooLargeError(EtcdError):
    pass


@dataclasses.dataclass(slots=True, eq=False)
class WriteProgress:
    sent: bool = False
    committed: bool = False


class EtcdClient:
    def __init__(self, access: EtcdAccess, endpoints: EtcdEndpoints, *, timeout: float) -> None:
        self._access = access
        self.endpoints = endpoints
        self.timeout = timeout
        self.tls_context = EtcdTlsContext(access)
        self._session: aiohttp.ClientSession | None = None
        self._token = ""
        self._login_lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=CONNECTION_KEEPALIVE),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=self.timeout),
        )
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._session is not None:
            await self._session.close()

    async def request_any_member[T](
        self, path: str, body: bytes, decode: Callable[[bytes], T], *, timeout: float | None = None
    ) -> T:
        last = EtcdError(StoreOutcome.UNREACHABLE, "no etcd endpoint is configured")
        for url in self.endpoints.list_by_preference():
            try:
                return await self.request_member(url, path, body, decode, timeout=timeout)
            except EtcdError as error:
                last = error
        raise last

    async def request_member[T](
        self,
        url: str,
        path: str,
        body: bytes,
        decode: Callable[[bytes], T],
        *,
        timeout: float | None = None,
        max_bytes: int | None = None,
    ) -> T:
        async with self._limit_request(url, timeout or self.timeout):
            response = await self._request_with_login(url, path, body, decode, max_bytes)
        self.endpoints.mark_endpoint_available(url)
        return response

    async def request_maintenance[T](
        self, url: str, path: str, body: bytes, decode: Callable[[bytes], T], *, timeout: float | None = None
    ) -> T:
        """Send a request to one member without affecting which member receives reads and writes."""
        timeout = timeout or self.timeout
        try:
            async with asyncio.timeout(timeout):
                return await self._request_with_login(url, path, body, decode)
        except TimeoutError:
            raise EtcdError(StoreOutcome.TIMEOUT, f"{url} did not respond within {timeout:g} s") from None

    async def fetch_metrics(self, url: str, *, timeout: float | None = None) -> bytes:
        """Return the body of a member's response to ``GET /metrics``, whatever its status."""
        if self._session is None:
            raise EtcdError(StoreOutcome.CLOSED, "the store is closed")
        context = self._make_ssl_argument() if url.startswith("https:") else True
        try:
            async with (
                asyncio.timeout(timeout or self.timeout),
                self._session.get(f"{url}/metrics", ssl=context, allow_redirects=False) as response,
            ):
                return await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise EtcdError(StoreOutcome.UNREACHABLE, f"{url}: {_describe_client_error(error)}") from error

    @contextlib.asynccontextmanager
    async def _limit_request(self, url: str, timeout: float) -> AsyncIterator[None]:
        """Apply a timeout to a request, and mark the member as failed if appropriate."""
        try:
            async with asyncio.timeout(timeout):
                yield
        except TimeoutError:
            self.endpoints.mark_endpoint_failed(url)
            raise EtcdError(StoreOutcome.TIMEOUT, f"{url} did not respond within {timeout:g} s") from None
        except EtcdError as error:
            self._mark_member_unless_refused(url, error)
            raise

    async def send_transaction(self, body: bytes, progress: WriteProgress) -> json_codec.TxnResponse:
        """Execute a transaction at most once. The caller is responsible for the timeout.

        Raises:
            NoLeaderError: The transaction was not executed and can be retried.
            EtcdError: The transaction failed. It was not executed unless ``may_be_done`` is true.
        """
        last = EtcdError(StoreOutcome.UNREACHABLE, "no etcd endpoint is configured")
        has_no_leader = False
        for url in self.endpoints.list_by_preference():
            progress.sent = True
            try:
                response = await self._request_with_login(
                    url, json_codec.TXN_PATH, body, json_codec.decode_txn_response
                )
            except EtcdError as error:
                self._mark_member_unless_refused(url, error)
                progress.sent = error.may_be_done
                last = error
                if any(map(error.has_text, _NO_LEADER_TEXTS)):
                    has_no_leader = True
                elif error.may_be_done or error.fault is not None:
                    raise
            except asyncio.CancelledError:
                # The caller timed out, so send the next request to a different member.
                self.endpoints.mark_endpoint_failed(url)
                raise
            else:
                progress.committed = response.succeeded
                self.endpoints.mark_endpoint_available(url)
                return response
        if has_no_leader:
            raise NoLeaderError(last.outcome, str(last), fault=last.fault)
        raise last

    @contextlib.asynccontextmanager
    async def open_watch_stream(self, url: str, body: bytes) -> AsyncIterator[aiohttp.StreamReader]:
        async with contextlib.AsyncExitStack() as stack:
            async with self._limit_request(url, self.timeout):
                try:
                    token = await self._get_or_fetch_token(url)
                    response = await stack.enter_async_context(
                        self._open_post_request(url, json_codec.WATCH_PATH, body, token)
                    )
                    if response.status != HTTPStatus.OK:
                        raise _make_etcd_error(url, await response.read())
                except TimeoutError:
                    raise
                except (aiohttp.ClientError, OSError) as error:
                    text = f"{url}: {_describe_client_error(error)}"
                    raise EtcdError(StoreOutcome.UNREACHABLE, text) from error
            # Close the connection, because it cannot be reused after a watch.
            stack.callback(response.close)
            yield response.content

    def forget_token(self) -> None:
        self._token = ""

    # --- internals -------------------------------------------------------------------------------------

    async def _request_with_login[T](
        self, url: str, path: str, body: bytes, decode: Callable[[bytes], T], max_bytes: int | None = None
    ) -> T:
        token = await self._get_or_fetch_token(url)
        try:
            return await self._request_once(url, path, body, decode, token, max_bytes)
        except EtcdError as error:
            if not (token or self._access.user) or not any(map(error.has_text, _STALE_TOKEN_TEXTS)):
                raise
        # Retrying is safe because etcd validates the token before it executes a request.
        if self._token == token:
            self._token = ""
        token = await self._get_or_fetch_token(url)
        return await self._request_once(url, path, body, decode, token, max_bytes)

    async def _request_once[T](
        self,
        url: str,
        path: str,
        body: bytes,
        decode: Callable[[bytes], T],
        token: str,
        max_bytes: int | None = None,
    ) -> T:
        try:
            async with self._open_post_request(url, path, body, token) as response:
                data = await (response.read() if max_bytes is None else _read_at_most(response, max_bytes))
                if response.status != HTTPStatus.OK:
                    raise _make_etcd_error(url, data)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise EtcdError(StoreOutcome.UNREACHABLE, f"{url}: {_describe_client_error(error)}") from error
        except (aiohttp.ClientError, OSError) as error:
            raise EtcdError(
                StoreOutcome.UNCERTAIN, f"{url}: {_describe_client_error(error)}", may_be_done=True
            ) from error
        try:
            return decode(data)
        except msgspec.MsgspecError as error:
            raise EtcdError(
                StoreOutcome.UNCERTAIN,
                f"{url} did not return a valid etcd response: {error}",
                may_be_done=True,
            ) from error

    def _open_post_request(self, url: str, path: str, body: bytes, token: str) -> Any:
        if self._session is None:
            raise EtcdError(StoreOutcome.CLOSED, "the store is closed")
        return self._session.post(
            url + path,
            data=body,
            headers={**_HEADERS, "Authorization": token} if token else _HEADERS,
            ssl=self._make_ssl_argument() if url.startswith("https:") else True,
            allow_redirects=False,
        )

    def _make_ssl_argument(self) -> Any:
        try:
            return self.tls_context.get_tls_context()
        except OSError as error:
            raise EtcdError(StoreOutcome.REFUSED, f"cannot load the etcd certificates: {error}") from error

    async def _get_or_fetch_token(self, url: str) -> str:
        if not self._access.user or self._token:
            return self._token
        async with self._login_lock:
            if not self._token:
                self._token = await self._fetch_token(url)
        return self._token

    async def _fetch_token(self, url: str) -> str:
        try:
            password = await asyncio.to_thread(self._access.read_password)
        except OSError as error:
            raise EtcdError(
                StoreOutcome.REFUSED,
                f"cannot read {self._access.password_file} (--etcd-password-file): {error.strerror}",
            ) from error
        body = msgspec.json.encode({"name": self._access.user, "password": password})
        try:
            async with asyncio.timeout(self.timeout):
                found = await self._request_once(
                    url, json_codec.AUTHENTICATE_PATH, body, json_codec.decode_token_response, ""
                )
        except TimeoutError:
            raise EtcdError(
                StoreOutcome.TIMEOUT, f"{url} did not respond within {self.timeout:g} s"
            ) from None
        except EtcdError as error:
            if error.has_text("authentication is not enabled"):
                return ""
            if error.fault is not None and error.fault.code in json_codec.NOT_EXECUTED_CODES:
                raise EtcdError(
                    StoreOutcome.REFUSED,
                    f"{url} rejected the login of {self._access.user!r} ({error.fault.message}); check "
                    "--etcd-user and --etcd-password-file",
                    fault=error.fault,
                ) from error
            # Only the login failed. The caller's request was never sent, so its outcome is not in doubt.
            raise EtcdError(StoreOutcome.UNREACHABLE, str(error)) from error
        return found.token

    def _mark_member_unless_refused(self, url: str, error: EtcdError) -> None:
        # These errors apply to the whole etcd cluster, so switching to another member would not help.
        if error.outcome not in {StoreOutcome.REFUSED, StoreOutcome.DISK_FULL}:
            self.endpoints.mark_endpoint_failed(url)


async def _read_at_most(response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
    chunks, size = [], 0
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        size += len(chunk)
        if size > max_bytes:
            response.close()
            raise ResponseTooLargeError(StoreOutcome.REFUSED, f"the response exceeds {max_bytes} bytes")
    return b"".join(chunks)


def _make_etcd_error(url: str, data: bytes) -> EtcdError:
    fault = json_codec.decode_error_body(data)
    text = f"{url}: {fault.message}"
    if "database space exceeded" in fault.message:
        return EtcdError(StoreOutcome.DISK_FULL, text, fault=fault)
    if fault.code == json_codec.RESOURCE_EXHAUSTED:
        return EtcdError(StoreOutcome.OVERLOADED, text, fault=fault)
    if fault.code in json_codec.NOT_EXECUTED_CODES:
        return EtcdError(StoreOutcome.REFUSED, text, fault=fault)
    if any(words in fault.message for words in _NO_LEADER_TEXTS):
        return EtcdError(StoreOutcome.UNREACHABLE, text, fault=fault)
    return EtcdError(StoreOutcome.UNCERTAIN, text, may_be_done=True, fault=fault)


def _describe_client_error(error: BaseException) -> str:
    if isinstance(error, aiohttp.ClientConnectorError):
        # Use the underlying error, because aiohttp's message includes its internal ``ssl`` argument.
        error = error.os_error
    return str(error) or type(error).__name__
