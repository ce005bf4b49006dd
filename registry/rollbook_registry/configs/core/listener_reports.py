"""Reports which clients are watching a configuration, and whether they are up to date."""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey  # msgspec needs this at run time
from rollbook.model.identifiers import ServiceKey
from rollbook.protocol import PodHealth
from rollbook_common.api.config_delivery import DELIVERED, OUTDATED, WRITE_FAILED, WRITE_PENDING
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.disconnects import Disconnects
from rollbook_registry.configs.core.gray_release_matching import is_new_pod, select_gray_release
from rollbook_registry.configs.core.listener import ConfigListener, ListenerState
from rollbook_registry.configs.core.records import FORMAL


class PodHealthReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The current health of some pods, and the seconds since they last failed or began to terminate."""

    pods: dict[str, PodHealth] = {}
    failed_ago: dict[str, float] = {}
    terminated_ago: dict[str, float] = {}


class ConfigClientState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a client that is watching a configuration.

    Attributes:
        gray: The version that the client should have: ``formal``, or the name of a gray release.
        md5: The MD5 hash of the content that the client has confirmed, or empty if it has none.
        since: The Unix time of that confirmation.
        state: How far the confirmed content has progressed toward the application.
        reason: The client's explanation of that state.
        id: The ID by which a gray release can select the client.
        lease, checks, check_time, silent_for: See `ClientProcess`.
        application_ip: The address that a sidecar has announced for its application.
        may_be_unread: Whether a sidecar receives the content without reloading the application.
        is_new: Whether the client's pod has started with the content of the gray release.
        services: The services to which the client seems to belong.
    """

    name: str = ""
    ip: str = ""
    protocol: str = ""
    gray: str = FORMAL
    md5: str = ""
    since: float = 0.0
    state: str = DELIVERED
    reason: str = ""
    id: str = ""
    lease: str = ""
    checks: bool = True
    check_time: float = 0.0
    silent_for: float = 0.0
    application_ip: str = ""
    may_be_unread: bool = False
    is_new: bool = False
    services: list[ServiceKey] = []

    def find_state(self, current_md5: str) -> str:
        """Return the client's state, given the hash of the content that it should have."""
        return self.state if self.md5 == current_md5 or self.state == WRITE_FAILED else OUTDATED


class TextCount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The number of clients that are assigned to the version ``gray`` and have ``md5`` in ``state``."""

    gray: str = FORMAL
    md5: str = ""
    clients: int = 0
    state: str = DELIVERED


class ListeningReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The listeners on one replica.

    ``counts`` covers all clients. ``clients`` lists a limited number of them, with up-to-date clients last.
    ``disconnects`` is the result of `Disconnects.find_times`.
    ``readers`` are the pods that have read the configuration, whether or not they are watching it.
    """

    counts: list[TextCount] = []
    clients: list[ConfigClientState] = []
    disconnects: dict[str, list[float]] = {}
    recorded_since: float = 0.0
    last_left_at: float = 0.0
    readers: list[ConfigClientState] = []


class ListenedConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A configuration that a client is watching, together with the client's state."""

    config: ConfigKey
    client: ConfigClientState


def list_client_configs(
    catalog: ConfigCatalog, listeners: Iterable[ConfigListener], ip: str, *, limit: int
) -> list[ListenedConfig]:
    """Return up to ``limit`` configurations that the clients at an IP address are watching."""
    found = sorted(
        ((key, listener) for listener in listeners if listener.client.ip == ip for key in listener.configs),
        key=lambda item: item[0],
    )
    return [
        ListenedConfig(
            config=key, client=_describe_listener(catalog, listener, listener.configs[key], key)[1]
        )
        for key, listener in found[:limit]
    ]


def describe_listeners(
    catalog: ConfigCatalog,
    listeners: Iterable[tuple[ConfigListener, ListenerState]],
    key: ConfigKey,
    *,
    limit: int,
    disconnects: Disconnects,
    find_services: Callable[[list[ConfigListener]], list[list[ServiceKey]]],
) -> ListeningReport:
    """Count all listeners by version and content, and list at most ``limit`` of them individually."""
    found = [(*_describe_listener(catalog, listener, state, key), listener) for listener, state in listeners]
    counts = Counter((client.gray, client.md5, client.state) for _, client, _ in found)
    first = heapq.nsmallest(limit, found, key=lambda item: (item[0], item[1].name, item[1].ip))
    services = find_services([listener for *_, listener in first])
    return ListeningReport(
        counts=[
            TextCount(gray=gray, md5=md5, state=state, clients=n) for (gray, md5, state), n in counts.items()
        ],
        clients=[
            msgspec.structs.replace(item[1], services=own) for item, own in zip(first, services, strict=True)
        ],
        disconnects=disconnects.find_times(key),
        recorded_since=disconnects.recorded_since,
        last_left_at=disconnects.last_left_at.get(key, 0.0),
        readers=_describe_readers(catalog, key, disconnects, {client.id for _, client, _ in found})[-limit:]
        if limit
        else [],
    )


def _describe_readers(
    catalog: ConfigCatalog, key: ConfigKey, disconnects: Disconnects, watching: set[str]
) -> list[ConfigClientState]:
    readers, releases = [], catalog.gray_versions(key)
    for (config, id_), (client, name, md5, at) in disconnects.reads.items():
        if config == key and id_ not in watching:
            release = select_gray_release(releases, client)
            gray = release.key.gray if release else FORMAL
            is_new = release is not None and is_new_pod(release.record, client)
            readers.append(
                ConfigClientState(
                    name=name,
                    ip=client.ip,
                    protocol="read",
                    gray=gray,
                    md5=md5,
                    since=at,
                    id=id_,
                    is_new=is_new,
                )
            )
    return readers


def _describe_listener(
    catalog: ConfigCatalog, listener: ConfigListener, state: ListenerState, key: ConfigKey
) -> tuple[bool, ConfigClientState]:
    """Return whether a client is up to date, and its state."""
    try:
        config = catalog.find_config(key, listener.client)
    except Problem:
        config = None  # the content has not reached this replica yet
    progress, reason = DELIVERED, ""
    if (status := listener.find_file_status(key)) is not None:
        # A sidecar acknowledges new content before it reports on it.
        _, progress, reason = status if status.md5 == state.confirmed else ("", WRITE_PENDING, "")
    process = listener.describe_process()
    client = ConfigClientState(
        name=listener.describe_client(),
        ip=listener.client.ip,
        protocol=listener.protocol,
        gray=config.key.gray if config is not None else FORMAL,
        md5=state.confirmed,
        since=state.since,
        state=progress,
        reason=reason,
        id=listener.client.id,
        lease=process.lease,
        checks=process.checks,
        check_time=process.check_time,
        silent_for=process.silent_for,
        application_ip=process.ip,
        # A sidecar reloads the application only for files. Otherwise, it waits until the application asks.
        may_be_unread=process.reloads is not None if status is None else not process.reloads,
        is_new=config is not None and is_new_pod(config.record, listener.client),
    )
    return client.find_state(config.record.md5 if config is not None else "") == DELIVERED, client
