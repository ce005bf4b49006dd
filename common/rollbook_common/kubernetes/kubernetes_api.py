"""A thin Kubernetes API client that works with plain JSON objects.

It uses the ``ApiClient`` of the ``kubernetes`` package for connections and authentication. It implements
watches itself, because the package's ``Watch`` supports neither metadata-only objects nor read timeouts.
"""

import base64
import hashlib
import json
from collections.abc import AsyncIterator, Callable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Self, TypedDict

import aiohttp
import msgspec
from kubernetes.aio.client import ApiClient, Configuration
from kubernetes.aio.config import ConfigException, load_incluster_config, load_kube_config_from_dict
from yarl import URL

from rollbook import __version__
from rollbook_common.kubernetes.kubeconfig import preview_kubeconfig, read_kubeconfig
from rollbook_common.kubernetes.service_account import SERVICE_ACCOUNT_DIR, TokenFile

LIST_PAGE_SIZE: Final = 500

MAX_PAGE_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of a page with more than one object. The API server itself limits only the object count."""

REQUEST_TIMEOUT: Final = 30.0

WATCH_TIMEOUT: Final = 60
"""Seconds after which the API server is asked to close a watch.

Some Kubernetes versions send no bookmarks while nothing changes, so a watch that closes on schedule is the
only reliable evidence that the connection is alive.
"""

WATCH_READ_TIMEOUT: Final = 75.0
"""A watch is considered broken if it receives no data for this many seconds."""

STRATEGIC_MERGE_PATCH: Final = "application/strategic-merge-patch+json"
MERGE_PATCH: Final = "application/merge-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"  # JSON bodies are accepted, because JSON is valid YAML

_JSON: Final = "application/json"
ACCEPT_METADATA: Final = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
_ACCEPT_METADATA_LIST: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


class ObjectMetadata(TypedDict, total=False):
    """The metadata fields to decode. Skipping the rest, which is mostly ``managedFields``, saves memory."""

    uid: str
    name: str
    namespace: str
    resourceVersion: str
    labels: dict[str, str]
    annotations: dict[str, str]
    ownerReferences: list[object]


class _PartialObject(TypedDict):
    metadata: ObjectMetadata


class _PartialObjectList(TypedDict, total=False):
    metadata: dict[str, Any]
    items: list[_PartialObject] | None


_decode_metadata_list: Final = msgspec.json.Decoder(_PartialObjectList).decode


class KubeError(Exception):
    """An error response from the API server, with a reason such as ``NotFound`` or ``Conflict``."""

    def __init__(self, status: int, reason: str, message: str) -> None:
        super().__init__(f"{status} {reason}: {message}")
        self.status = status
        self.reason = reason


class KubeApi:
    """A Kubernetes API client, to be used as an async context manager.

    All request methods raise ``KubeError`` if the API server returns an error.

    Args:
        kubeconfig: a kubeconfig to load into the configuration when the context is entered.
    """

    def __init__(
        self,
        configuration: Configuration,
        *,
        kubeconfig: dict[str, Any] | None = None,
        user_agent: str = "rollbook",
    ) -> None:
        # Ignore proxy environment variables, which are meant for other servers. A kubeconfig can set its own
        # proxy.
        configuration.client_session_kwargs = {"trust_env": False}
        self._configuration = configuration
        self._kubeconfig = kubeconfig
        self._user_agent = f"{user_agent}/{__version__}"
        self._client: ApiClient | None = None

    @classmethod
    def in_cluster(cls, *, user_agent: str = "rollbook") -> Self:
        """Create a client that uses the pod's service account. Raises ``LookupError`` if there is none."""
        configuration = Configuration()
        try:
            load_incluster_config(configuration, try_refresh_token=False)
        except ConfigException as error:
            raise LookupError(f"not running in a Kubernetes cluster: {error}") from None
        configuration.refresh_api_key_hook = _make_token_hook(SERVICE_ACCOUNT_DIR / "token")
        return cls(configuration, user_agent=user_agent)

    @classmethod
    def from_kubeconfig(cls, path: Path, *, user_agent: str = "rollbook") -> Self:
        """Create a client for the current context of one or more kubeconfig files."""
        return cls(Configuration(), kubeconfig=read_kubeconfig(str(path)), user_agent=user_agent)

    @classmethod
    async def check_kubeconfig(cls, path: Path) -> None:
        """Load a kubeconfig and the files that it refers to, and raise the same errors as a real client."""
        with preview_kubeconfig(str(path)) as kubeconfig:
            async with cls(Configuration(), kubeconfig=kubeconfig):
                pass  # The client does not connect until its first request.

    @property
    def base_url(self) -> str:
        return str(self._configuration.host).rstrip("/")

    async def __aenter__(self) -> Self:
        if self._kubeconfig is not None:
            try:
                await load_kube_config_from_dict(self._kubeconfig, client_configuration=self._configuration)
            except ConfigException as error:
                raise LookupError(f"cannot load the kubeconfig: {error}") from None
            if token_file := self._kubeconfig["users"][0]["user"].get("tokenFile"):
                self._configuration.refresh_api_key_hook = _make_token_hook(Path(token_file))
        self._configuration.disable_strict_ssl_verification = True  # See `make_verifying_context`.
        self._client = ApiClient(self._configuration)
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._client is not None:
            await self._client.close()

    def create_http_session(self, *, on_request: Callable[[URL], None]) -> aiohttp.ClientSession:
        """Create an aiohttp session with the same credentials for another library, which must close it."""

        async def authorize_request(
            request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
        ) -> aiohttp.ClientResponse:
            request.headers.update(await self._authorization_headers())
            request.server_hostname = self._configuration.tls_server_name
            on_request(request.url)
            return await handler(request)

        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._open_client.rest_client.ssl_context, limit=0),
            headers={"User-Agent": self._user_agent},
            proxy=self._configuration.proxy,
            middlewares=(authorize_request,),
        )

    def compute_fingerprint(self) -> str:
        """Return a digest of the API server's address and CA certificates, which needs no permissions."""
        authorities = self._open_client.rest_client.ssl_context.get_ca_certs(binary_form=True)
        return hashlib.sha256(b"".join([self.base_url.encode(), *sorted(authorities)])).hexdigest()[:32]

    def make_owner_references(self) -> list[dict[str, str]]:
        """Return ``ownerReferences`` that name the token's ServiceAccount, if it has one.

        Uninstalling the chart deletes the ServiceAccount, and Kubernetes then deletes the objects it owns.
        """
        token = self._configuration.api_key.get("BearerToken", "")
        try:
            claims = json.loads(base64.urlsafe_b64decode(token.split(".")[1]))
            account = claims["kubernetes.io"]["serviceaccount"]
            name, uid = account["name"], account["uid"]
        except IndexError, KeyError, TypeError, ValueError:
            return []
        return [{"apiVersion": "v1", "kind": "ServiceAccount", "name": name, "uid": uid}]

    async def get(self, path: str, *, accept: str = _JSON, **params: str) -> Any:
        return await self.request("GET", path, params=params, accept=accept)

    async def find(self, path: str, *, accept: str = _JSON) -> dict[str, Any] | None:
        """Return an object, or ``None`` if it does not exist."""
        try:
            return dict(await self.get(path, accept=accept))
        except KubeError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None

    async def list_pages(
        self,
        path: str,
        *,
        metadata_only: bool = False,
        page_size: int = LIST_PAGE_SIZE,
        decode: Callable[[bytes], Any] = json.loads,
        **params: str,
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield the pages of a list from a consistent snapshot.

        A page that exceeds ``MAX_PAGE_BYTES`` is abandoned and requested again with fewer objects, so memory
        use depends on neither the number of objects nor their size. A ``KubeError`` with status 410 means
        that the snapshot expired between two pages.
        """
        accept = _JSON
        if metadata_only:
            accept, decode = _ACCEPT_METADATA_LIST, _decode_metadata_list
        limit = page_size
        while True:
            body = await self._read_page(path, params, accept=accept, limit=limit)
            if body is None:
                limit = max(1, limit // 8)
                continue
            if len(body) < MAX_PAGE_BYTES // 4:
                limit = min(page_size, limit * 2)
            page = decode(body)
            del body
            page["items"] = page.get("items") or []
            yield page
            token = page["metadata"].get("continue")
            if not token:
                return
            params["continue"] = token

    async def _read_page(
        self, path: str, params: Mapping[str, str], *, accept: str, limit: int
    ) -> bytes | None:
        """Return the body of one page, or ``None`` if it is too large and a lower limit is possible."""
        async with await self._send_request(
            "GET",
            path,
            params={"limit": str(limit), **params},
            headers={"Accept": accept},
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT),
        ) as response:
            await raise_kube_error(response)
            chunks, size = [], 0
            async for chunk in response.content.iter_any():
                size += len(chunk)
                if size > MAX_PAGE_BYTES and limit > 1:
                    response.close()
                    return None
                chunks.append(chunk)
            return b"".join(chunks)

    async def request(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, str] | None = None,
        body: Any = None,
        content_type: str = _JSON,
        accept: str = _JSON,
        timeout: float = REQUEST_TIMEOUT,
    ) -> Any:
        async with await self._send_request(
            method,
            path,
            params=params or {},
            body=body,
            headers={"Accept": accept, "Content-Type": content_type},
            timeout=aiohttp.ClientTimeout(total=timeout),
        ) as response:
            await raise_kube_error(response)
            return json.loads(await response.read())

    async def watch(
        self, path: str, *, metadata_only: bool = False, **params: str
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield events until the server closes the watch, which takes at most ``WATCH_TIMEOUT`` seconds.

        A ``KubeError`` with status 410 means that the resource version is too old and the caller must relist.
        """
        seconds = str(WATCH_TIMEOUT)
        async with await self._send_request(
            "GET",
            path,
            params={"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": seconds, **params},
            headers={"Accept": ACCEPT_METADATA if metadata_only else _JSON},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=10, sock_read=WATCH_READ_TIMEOUT),
        ) as response:
            await raise_kube_error(response)
            buffer = bytearray()
            async for chunk in response.content.iter_any():
                buffer += chunk
                if b"\n" not in chunk:
                    continue  # an event can span hundreds of chunks, so avoid copying it for each one
                *lines, buffer = buffer.split(b"\n")
                for event in map(json.loads, filter(None, lines)):
                    if event["type"] == "ERROR":
                        response.close()  # do not reuse the connection, which may have unread watch events
                        status = event["object"]
                        raise KubeError(
                            status.get("code", 500), status.get("reason", ""), status.get("message", "")
                        )
                    yield event

    async def _send_request(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, str],
        headers: Mapping[str, str],
        timeout: aiohttp.ClientTimeout,
        body: Any = None,
    ) -> aiohttp.ClientResponse:
        sent = await self._open_client.call_api(
            method,
            str(URL(self.base_url + path).with_query(params)),
            header_params={"User-Agent": self._user_agent, **headers, **await self._authorization_headers()},
            body=body,
            _request_timeout=timeout,
        )
        response: aiohttp.ClientResponse = sent.response
        return response

    @property
    def _open_client(self) -> ApiClient:
        if self._client is None:
            raise RuntimeError("use KubeApi as an async context manager")
        return self._client

    async def _authorization_headers(self) -> dict[str, str]:
        authorization = await self._configuration.get_api_key_with_prefix("BearerToken")
        return {"Authorization": authorization} if authorization else {}


def _make_token_hook(path: Path) -> Callable[[Configuration], None]:
    """Return a hook that refreshes the bearer token from a file.

    The ``kubernetes`` package reloads tokens only when it runs in a cluster, and does not strip newlines.
    """
    token_file = TokenFile(path)

    def refresh_token(configuration: Configuration) -> None:
        configuration.api_key["BearerToken"] = f"Bearer {token_file.read_token()}"

    return refresh_token


async def raise_kube_error(response: aiohttp.ClientResponse) -> None:
    if response.ok:
        return
    text = await response.text()
    try:
        status = json.loads(text)
        raise KubeError(response.status, status.get("reason", ""), status.get("message", ""))
    except ValueError, AttributeError:
        raise KubeError(response.status, response.reason or "", text[:200]) from None
