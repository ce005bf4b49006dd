"""Long polling for configuration changes by Nacos HTTP clients.

A client sends the MD5 hash of each configuration that it has, and the response lists the configurations that
differ. The client then fetches them and polls again with the new hashes. Every poll starts with a comparison,
so no state needs to be kept between polls.
"""

import asyncio
from typing import Final, NamedTuple
from urllib.parse import quote

from rollbook.errors import Problem, over_limit
from rollbook.model.configs import ConfigKey
from rollbook_common.program.pacing import paced
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos import config_parameters
from rollbook_registry.api.nacos.http.configs.pagination import EMPTY_REPLY
from rollbook_registry.api.nacos.http.configs.read_and_publish import NOT_CACHED, find_config_client
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode, invalid_request
from rollbook_registry.api.nacos.http.response_formats import JSON_UTF8, RequestContext
from rollbook_registry.api.serving.long_polls import LongPolls, has_disconnected
from rollbook_registry.api.serving.middleware import record_http_rejection
from rollbook_registry.auth.core.identity import REFUSED_NACOS_CLIENT, ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.listener import ConfigListener

LISTENED_CONFIGS: Final = "Listening-Configs"
TIMEOUT_HEADER: Final = "Long-Pulling-Timeout"
NO_WAIT_HEADER: Final = "Long-Pulling-Timeout-No-Hangup"

MIN_POLL_TIME: Final = 10.0
MAX_POLL_TIME: Final = 120.0
RESPONSE_TIME: Final = 0.5
"""Safety margin in seconds, so that the response arrives before the client times out."""

_FIELD_END: Final = "\x02"
_ENTRY_END: Final = "\x01"
_MAX_MD5_LENGTH: Final = 64
_ACCEPTED_ENTRIES: Final = (
    "a list of entries of the form dataId%02group%02md5%01 or dataId%02group%02md5%02tenant%01"
)


class ListenedConfig(NamedTuple):
    """A configuration as named by the client, with the MD5 hash of the client's copy."""

    data_id: str
    group: str
    md5: str
    tenant: str = ""

    def format_name(self) -> str:
        names = [self.data_id, self.group, *([self.tenant] if self.tenant.strip() else [])]
        return _FIELD_END.join(names) + _ENTRY_END


def parse_listened_configs(text: str) -> list[ListenedConfig]:
    """Parse ``Listening-Configs``. Each entry has 3 or 4 fields separated by U+0002 and ends with U+0001."""
    *entries, rest = text.split(_ENTRY_END)
    fields = [entry.split(_FIELD_END, len(ListenedConfig._fields)) for entry in entries]
    if not entries or rest.strip() or not all(3 <= len(entry) <= 4 for entry in fields):  # noqa: PLR2004
        raise NacosError(
            f"invalid probeModify: {LISTENED_CONFIGS} must be {_ACCEPTED_ENTRIES}",
            status=500,
            code=NacosErrorCode.INVALID,
        )
    return [ListenedConfig(*entry) for entry in fields]


class PollingListener(ConfigListener):
    is_poll = True

    __slots__ = ("changed_keys", "woken")

    def __init__(self, client: ConfigClient, identity: ClientIdentity, name: str) -> None:
        super().__init__(client, identity=identity, name=name, protocol="http")
        self.changed_keys: set[ConfigKey] = set()
        self.woken = asyncio.Event()

    def notify_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        del config
        self.changed_keys.add(key)
        self.woken.set()


class ConfigPollHandlers:
    """Handles long polls.

    Args:
        max_configs: Maximum number of configurations that one poll can listen to.
    """

    def __init__(self, center: ConfigCenter, long_polls: LongPolls, *, max_configs: int) -> None:
        self._center = center
        self._long_polls = long_polls
        self._max_configs = max_configs

    async def poll_configs(self, request: RequestContext) -> HttpReply:
        if LISTENED_CONFIGS not in request.parameters:
            raise invalid_request(
                f"invalid probeModify: {LISTENED_CONFIGS} is required and must be {_ACCEPTED_ENTRIES}"
            )
        # Never report changes to a client whose login was rejected. It could not fetch the new content, so it
        # would poll in a tight loop.
        listened = {} if request.identity is REFUSED_NACOS_CLIENT else await self._parse_keys(request)
        if denial := await self._center.find_read_denial(request.identity, listened):
            record_http_rejection(request.http_request, denial)
        headers = request.http_request.headers
        name = (request.pod.name if request.pod else "") or headers.get("Client-AppName", "")
        listener = PollingListener(
            find_config_client(request),
            request.identity,
            name if name not in {"", "unknown"} else request.client_ip,
        )
        timeout = _parse_timeout(headers.get(TIMEOUT_HEADER, ""))
        may_wait = timeout > 0 and headers.get(NO_WAIT_HEADER, "").strip().lower() != "true"
        try:
            differing = await self._compare_configs(listener, listened)
            if not differing and may_wait:
                await self._wait_for_change(request, listener, timeout)
                differing = [listened[key] for key in listened if key in listener.changed_keys]
        finally:
            self._center.subscriptions.remove_listener(
                listener, has_disconnected=has_disconnected(request.http_request)
            )
        return await _make_reply(differing, in_headers=not timeout)

    async def _parse_keys(self, request: RequestContext) -> dict[ConfigKey, ListenedConfig]:
        text = request.parameters.get_untrimmed(LISTENED_CONFIGS)
        if text.count(_ENTRY_END) > self._max_configs:
            detail = f"a request can listen to at most {self._max_configs} configurations"
            problem = over_limit(detail, "--max-subscriptions", self._max_configs)
            raise NacosError(problem.detail, status=503) from problem
        listened = {}
        async for entry in paced(parse_listened_configs(text)):
            tenant = request.pod.resolve_namespace(entry.tenant) if request.pod else entry.tenant
            try:
                key = config_parameters.parse_config_key(entry.data_id, entry.group, tenant)
            except Problem:
                continue  # this name cannot exist, and an error would break the client's other listeners
            listened[key] = entry._replace(md5=entry.md5[:_MAX_MD5_LENGTH])
        return listened

    async def _compare_configs(
        self, listener: PollingListener, listened: dict[ConfigKey, ListenedConfig]
    ) -> list[ListenedConfig]:
        """Return the configurations whose hashes differ, subscribing to each until a difference is found.

        A configuration that the client cannot read is treated as unchanged. An error would make the Java
        client retry in a tight loop and miss the changes to its other configurations.
        """
        center = self._center
        is_current = not center.needs_confirmation or await center.confirm_current()
        differing = []
        async for key, entry in paced(listened.items()):
            if is_current and center.access.can_read(listener.identity, key):
                current = center.catalog.find_md5(key, listener.client, entry.md5)
                if current != entry.md5:
                    differing.append(entry)
            if not differing:
                center.subscriptions.subscribe(listener, key, entry.md5)
        return differing

    async def _wait_for_change(
        self, request: RequestContext, listener: PollingListener, timeout: float
    ) -> None:
        try:
            await self._long_polls.wait_for_event(request.http_request, listener.woken, timeout)
        except Problem as problem:
            if problem.code != "unauthenticated":
                # A 503 makes clients back off briefly and try another server.
                raise NacosError(problem.detail, status=503) from None
            listener.changed_keys.clear()  # as for any other rejected login


def _parse_timeout(text: str) -> float:
    """Return how many seconds a poll can wait, or 0 if the client does not support long polling."""
    text = text.strip()
    if not (text.isascii() and text.isdigit()):
        return 0.0
    return min(max(MIN_POLL_TIME, int(text[:9]) / 1000 - RESPONSE_TIME), MAX_POLL_TIME)


async def _make_reply(differing: list[ListenedConfig], *, in_headers: bool) -> HttpReply:
    if not differing and not in_headers:
        return EMPTY_REPLY
    names = "".join([quote(entry.format_name(), safe="*") async for entry in paced(differing)])
    if not in_headers:
        return HttpReply(200, f"{names}\n".encode(), content_type=JSON_UTF8, headers=NOT_CACHED)
    old_names = quote("".join(f"{entry.data_id}:{entry.group};" for entry in differing), safe=":;")
    answers = (("Probe-Modify-Response", old_names), ("Probe-Modify-Response-New", names))
    return EMPTY_REPLY._replace(headers=(*EMPTY_REPLY.headers, *answers, *NOT_CACHED))
