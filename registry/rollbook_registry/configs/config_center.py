"""The entry point through which all APIs read, write, and watch configurations.

`ConfigCenter` applies committed records to the catalog and to the permissions, and triggers notifications. It
also makes reads linearizable: with etcd, it confirms that this replica has every commit before it responds,
because stale content could revert an application's settings.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec
from prometheus_client import CollectorRegistry

from rollbook.errors import Problem, over_limit
from rollbook.model.config_responses import PodDeliveries
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.broken_configs import BrokenConfig
from rollbook_common.program.heap import trim_heap
from rollbook_common.program.pacing import paced, select_paced, wait_for_turn
from rollbook_common.program.pausable_computations import LARGE_READS_PER_ITERATION
from rollbook_registry.auth.audit import can_see_authors, present_record
from rollbook_registry.auth.core.config_access import READ, WRITE, ConfigAccess
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.broken_content import BrokenContent
from rollbook_registry.configs.core.catalog import ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.delivery_status import MAX_LISTED_PROBLEMS, Deliveries
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT, ConfigClient
from rollbook_registry.configs.core.key_index import KeyIndexCache
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.listener_reports import (
    ListenedConfig,
    ListeningReport,
    describe_listeners,
    list_client_configs,
)
from rollbook_registry.configs.core.records import (
    FORMAL,
    ConfigRecord,
    ConfigTextChange,
    VersionKey,
    find_unreadable_configs,
)
from rollbook_registry.configs.core.search import ConfigFilter
from rollbook_registry.configs.core.shared_encodings import LARGE_CONTENT_BYTES, SharedEncodings
from rollbook_registry.configs.core.subscriptions import ConfigSubscriptions
from rollbook_registry.configs.counts_per_namespace import ReadableCounts
from rollbook_registry.configs.metrics import ConfigCollector, make_rollout_histogram
from rollbook_registry.configs.proposal_reader import ProposalReader
from rollbook_registry.configs.publish_and_rollback import ConfigWriter
from rollbook_registry.configs.settings import ConfigSettings
from rollbook_registry.storage.core.record_kind import RecordChange
from rollbook_registry.storage.record_service import RecordService

MAX_CACHED_LISTS: Final = 8
"""A cached list refers to the catalog's content, so it needs only 8 bytes for each configuration."""

CONTENT_BYTES_PER_TRIM: Final = 4 * 1024 * 1024
"""Bytes of new content after which free heap pages are returned to the operating system.

Decoding and compression create temporary buffers that differ in size from the stored content. Freeing these
buffers leaves gaps in the heap that the allocator cannot reuse. Without trimming, the gaps would increase
memory usage by more than 50% for Chinese text and by about 40% for content that compresses poorly.
"""


def make_configs_disabled_error() -> Problem:
    return Problem(
        "not_supported",
        "configurations are disabled on this registry (--configs false, chart value configs.enabled)",
        setting="--configs",
    )


def _check_dubbo_quota(catalog: ConfigCatalog, settings: ConfigSettings, key: ConfigKey) -> None:
    """Limit Dubbo metadata to half of each storage limit, because any pod can claim to run Dubbo."""
    # Updating or deleting an existing configuration cannot increase the count.
    count = 0 if catalog.exists(key) else catalog.dubbo_count
    for used, limit, flag in (
        (count, settings.max_configs, "--max-configs"),
        (catalog.dubbo_bytes, settings.max_config_bytes, "--max-config-bytes"),
    ):
        if 2 * used >= limit:
            raise over_limit(
                "Dubbo metadata already uses half of the limit; raise the limit, or grant access with a role",
                flag,
                limit,
            )


class ConfigCenter:
    """Reads, writes, and watches configurations on behalf of all APIs.

    Attributes:
        enabled: Whether configurations are enabled. With ``--configs false``, all calls are rejected.
        change_listeners: Called with the configurations in which a served version has changed.
        find_client_services: Returns the services of each listener. A higher layer replaces it.
    """

    def __init__(
        self,
        settings: ConfigSettings,
        record_service: RecordService,
        *,
        clock: Callable[[], float],
        wall: Callable[[], float],
        metrics: CollectorRegistry | None = None,
    ) -> None:
        self.enabled = settings.configs
        self.catalog = ConfigCatalog()
        self.access = ConfigAccess(
            settings,
            check_records_known=record_service.check_records_known,
            check_dubbo_quota=lambda key: _check_dubbo_quota(self.catalog, settings, key),
            list_versions=self.catalog.list_creators_and_content,
        )
        self.subscriptions = ConfigSubscriptions(
            self.catalog,
            can_read=self.access.can_read,
            call_soon=lambda function: asyncio.get_running_loop().call_soon(function),
            clock=clock,
            wall=wall,
            observe_rollout=make_rollout_histogram(metrics).observe
            if metrics is not None
            else lambda _: None,
            may_be_stale=lambda: record_service.is_unconfirmed,
        )
        self.deliveries = Deliveries(clock)
        self.broken = BrokenContent(self.catalog, wall=wall)
        self.writer = ConfigWriter(
            self.catalog,
            record_service,
            wall,
            settings.max_configs,
            settings.max_config_bytes,
            self.broken.check_write if settings.reject_broken_configs else None,
        )
        self.proposals = ProposalReader(self.catalog, self.access, self.present_record)
        if metrics is not None:
            metrics.register(
                ConfigCollector(
                    self.catalog, self.subscriptions, self.deliveries, self.writer.change_counts, self.broken
                )
            )
        self.find_client_services: Callable[[list[ConfigListener]], list[list[ServiceKey]]] = (
            lambda listeners: [[] for _ in listeners]
        )
        self.encodings = SharedEncodings()
        self._large_read_turns = asyncio.Semaphore(LARGE_READS_PER_ITERATION)
        self.key_indexes = KeyIndexCache()
        self.change_listeners: list[Callable[[Sequence[ConfigKey]], None]] = [self.key_indexes.discard]
        self._readable_counts = ReadableCounts(self.catalog, self.access)
        self._record_service = record_service
        self._bytes_since_trim = 0
        record_service.listeners.append(self._apply_records)
        record_service.outdated_listeners.append(self.catalog.discard_outdated)
        record_service.reload_listeners.append(self._finish_reload)
        # Recheck all listeners after an outage, because clients may have subscribed with content that differs
        # from this replica's last known content.
        record_service.confirmation_listeners.append(self.subscriptions.notify_all_changes)

    def _apply_records(self, changes: Sequence[RecordChange]) -> None:
        self.catalog.unreadable = find_unreadable_configs(self._record_service.unreadable_keys)
        permissions_differ = self.access.apply_changes(changes)
        self._notify_changes(self.catalog.apply_changes(changes))
        self._trim_after_new_content(changes)
        if self.enabled:
            self.broken.note_changes(changes)
        if permissions_differ and self.needs_confirmation:
            # Confirm that this replica is current before rechecking listeners. Otherwise, it could push
            # content that is older than what clients received from other replicas.
            self._record_service.request_confirmation()
        elif permissions_differ:
            self.subscriptions.notify_all_changes()

    def _trim_after_new_content(self, changes: Sequence[RecordChange]) -> None:
        for change in changes:
            if isinstance(change, ConfigTextChange) and change.text:
                self._bytes_since_trim += len(change.text.content)
        if self._bytes_since_trim > CONTENT_BYTES_PER_TRIM:
            self._bytes_since_trim = 0
            trim_heap()

    def _finish_reload(self) -> None:
        self._notify_changes(self.catalog.finish_reload())

    def _notify_changes(self, changed: Sequence[ConfigKey]) -> None:
        if changed:
            self._readable_counts.invalidate()
        self.subscriptions.notify_changes(changed, published=True)
        for notify_changes in self.change_listeners:
            notify_changes(changed)

    def check_enabled(self) -> None:
        if not self.enabled:
            raise make_configs_disabled_error()

    async def authorize(self, identity: ClientIdentity, key: ConfigKey, access: str) -> None:
        """Check a permission, taking into account all role changes that any replica has committed.

        Raises:
            Problem: See `ConfigAccess.check_access`.
        """
        await self.confirm_current()
        self.access.check_access(identity, key, access)

    async def find_read_denial(self, identity: ClientIdentity, keys: Iterable[ConfigKey]) -> Problem | None:
        """Return the error for the first unreadable configuration. The listener never receives it."""
        try:
            async for key in paced(keys):
                self.access.check_access(identity, key, READ)
        except Problem as problem:
            return problem
        return None

    async def authorize_reader(self, identity: ClientIdentity, key: ConfigKey) -> None:
        """Check that a client can read a configuration's history, gray releases, or listeners.

        Raises:
            Problem: The errors of `authorize`, or 503 ``store_unavailable`` if this replica does not know the
                configuration and cannot confirm that it does not exist.
        """
        await self.authorize(identity, key, READ)
        if not self.catalog.version_keys(key):
            await self._record_service.require_current()

    def can_see_authors(self, viewer: ClientIdentity) -> bool:
        """Return whether a viewer can see who published a version. If nobody can log in, everyone can."""
        return self.access.is_open or can_see_authors(viewer)

    def present_record(self, record: ConfigRecord, viewer: ClientIdentity) -> ConfigRecord:
        """Return a record for a response, without its authors unless the viewer can see them."""
        return present_record(record, with_author=self.can_see_authors(viewer))

    async def read_config(
        self,
        key: ConfigKey,
        client: ConfigClient = ANY_CLIENT,
        *,
        identity: ClientIdentity | None = None,
        known_md5: str = "",
    ) -> StoredConfig | None:
        """Return the version for a client. It is never older than one that any replica has already served.

        While the store is unavailable, the last known version is returned instead.

        Args:
            identity: If given, the identity is checked for read permission, as in `authorize`.
            known_md5: The MD5 hash of the content that the client already has.

        Raises:
            Problem: 401 or 403 if access is denied. During a store outage, 503 ``store_unavailable`` if this
                replica has no content or the client has different content, which may be newer. Reporting "not
                found" instead would make clients delete their cached copies. Also 503 if the store is
                available but this replica cannot catch up with it in time.
        """
        is_current = not self.needs_confirmation or await self.confirm_current()
        config = self._find_readable(key, client, identity)
        if (
            config is not None
            and len(config.content) > LARGE_CONTENT_BYTES
            and config.record.md5 != known_md5
        ):
            await wait_for_turn(self._large_read_turns)
            config = self._find_readable(key, client, identity)  # The version or a role may have changed.
        if not is_current and self._record_service.is_behind:
            raise Problem(
                "store_unavailable",
                f"cannot confirm the current version of {key}: this replica is catching up with the store",
            )
        if not is_current and (config is None or known_md5 not in {"", config.record.md5}):
            raise Problem(
                "store_unavailable", f"cannot confirm the current version of {key}: the store is unavailable"
            )
        if client.started_at and client.id and not client.only_gray:
            name, md5 = identity.name if identity else "", config.record.md5 if config else ""
            self.subscriptions.disconnects.note_read(key, client, name, md5)
        return config

    def _find_readable(
        self, key: ConfigKey, client: ConfigClient, identity: ClientIdentity | None
    ) -> StoredConfig | None:
        if identity is not None:
            self.access.check_access(identity, key, READ)
        return self.catalog.find_config(key, client)

    @property
    def needs_confirmation(self) -> bool:
        """Whether reads must first await `confirm_current`. A single replica is always current."""
        return self._record_service.needs_confirmation

    async def search_configs(self, wanted: ConfigFilter, identity: ClientIdentity) -> list[StoredConfig]:
        """Return the matching regular versions that the client can read, sorted by key."""
        if self.needs_confirmation:
            await self.confirm_current()
        # If a record is committed during the search, the stale result is discarded along with this cache.
        results, query = self.catalog.cached_lists, (wanted, *self.access.list_grants(identity))
        if (found := results.get(query)) is None:
            found = results[query] = await select_paced(
                self.catalog.iter_configs(wanted.namespace),
                lambda config: self.access.can_read(identity, config.key.config) and wanted.matches(config),
            )
            if len(results) > MAX_CACHED_LISTS:
                del results[next(iter(results))]
        return list(found)

    async def list_accessible_keys(self, identity: ClientIdentity) -> list[ConfigKey]:
        """Return the configurations that the client can read or write, including deleted ones.

        Raises:
            Problem: 503 ``store_unavailable`` if this replica cannot confirm that the result is complete.
        """
        await self._record_service.require_current()
        return await select_paced(
            (key.config for key in self.catalog.iter_version_keys() if key.gray == FORMAL),
            lambda key: self.access.can_read(identity, key) or self.access.can_access(identity, key, WRITE),
        )

    async def search_deleted(self, wanted: ConfigFilter, identity: ClientIdentity) -> list[StoredConfig]:
        """Return the matching deleted configurations that the client can read, most recently deleted first.

        The results have no content and only minimal metadata.
        """
        deleted = (StoredConfig(key, record, b"") for key, record in self.catalog.iter_deleted())
        return await select_paced(
            (config for config in deleted if config.key.gray == FORMAL),
            lambda config: self.access.can_read(identity, config.key.config) and wanted.matches(config),
            sort_key=lambda config: (-config.record.changed_at, config.key),
        )

    async def count_readable(self, identity: ClientIdentity) -> Counter[str]:
        """Count the configurations that the client can read in each namespace. Do not modify the result."""
        return await self._readable_counts.count(identity)

    def list_rollouts(self, viewer: ClientIdentity) -> list[tuple[ConfigKey, ConfigRecord]]:
        """Return the regular versions that have an unfinished rollout and that the client can read."""
        rollouts = self.catalog.rollouts
        return [(key, rollouts[key]) for key in sorted(rollouts) if self.access.can_read(viewer, key)]

    def find_syntax_error(self, key: VersionKey, record: ConfigRecord) -> str:
        """Describe the error in a current or past version that is known to be broken. This parses nothing."""
        return self.broken.find_error(key, record)

    def list_broken_configs(self, viewer: ClientIdentity, namespace: str = "") -> list[BrokenConfig]:
        """Return the broken regular versions and gray releases that the client can read, sorted by key."""
        return [
            config
            for config in self.broken.list_broken()
            if namespace in {"", config.namespace} and self.access.can_read(viewer, config.key)
        ]

    def describe_clients(self, key: ConfigKey, limit: int) -> ListeningReport:
        """Report on this replica's listeners for a configuration, listing at most ``limit`` individually."""
        clients = [*self.subscriptions.find_clients(key), *self.deliveries.find_rejected_clients(key)]
        disconnects = self.subscriptions.disconnects
        return describe_listeners(
            self.catalog,
            clients,
            key,
            limit=limit,
            disconnects=disconnects,
            find_services=self.find_client_services,
        )

    def describe_deliveries(self) -> PodDeliveries:
        """Report on this replica's pods, and on the missing configurations that its clients watch."""
        report, missing = self.deliveries.describe_pods(), list(self.subscriptions.iter_missing_configs())
        if len(missing) > MAX_LISTED_PROBLEMS:
            data_ids = {key.data_id for key in self.catalog.list_keys()}
            missing = [key for key in missing if key.data_id in data_ids]
        if len(missing) > MAX_LISTED_PROBLEMS:
            return report  # A truncated list would appear to be complete.
        return msgspec.structs.replace(report, missing_configs=list(map(str, missing)))

    def list_client_configs(self, ip: str, limit: int) -> list[ListenedConfig]:
        """Return up to ``limit`` configurations that clients at ``ip`` watch through this replica."""
        return list_client_configs(self.catalog, self.subscriptions.all_listeners(), ip, limit=limit)

    async def confirm_current(self) -> bool:
        """Wait for all previously committed changes. Return ``False`` if the store is unavailable.

        After ``False``, this replica's data may be stale. Callers must not tell a client that its content is
        out of date, or that a configuration does not exist.
        """
        self._record_service.check_records_known()
        return await self._record_service.confirm_current()
