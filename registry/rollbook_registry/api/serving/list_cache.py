"""Caches encoded instance lists, so that repeated lookups do not have to encode them again.

Lists are cached per service and query. They are invalidated on the next lookup after the service changes or
the initial sync completes. A list that is too large to encode in one event loop iteration can be encoded in
parts instead.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import accumulate, chain
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from rollbook.filters import NO_FILTER, InstanceFilter, estimate_filter_size
from rollbook.model import Instance, ServiceList, is_protected
from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pacing import paced, run_paced
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP, Steps, split_into_steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.naming.model.events import ServiceRemoved
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.services import Service

MAX_CACHED_QUERIES: Final = 64
"""The maximum number of cached queries per service. Additional queries are encoded on every request."""

ENTRY_OVERHEAD_BYTES: Final = 512
"""The approximate memory used by a cache entry, excluding the encoded list and the query."""

LARGE_LIST_INSTANCES: Final = 5000
LARGE_LIST_METADATA_BYTES: Final = 8 * 1024 * 1024
"""A list is considered large if its instance count or metadata size exceeds these thresholds."""

MAX_CACHED_LARGE_BYTES: Final = 16 * 1024 * 1024
"""Maximum size of a cached list. Larger lists are encoded incrementally for each response."""


type Conversion = Callable[[bytes], Steps[bytes]]
"""Turns a list into another form, such as a compressed response. The function also identifies that form."""


class _CachedLists(msgspec.Struct, gc=False):
    version: int
    is_synced: bool
    by_query: dict[object, bytes]
    variants: dict[object, bytes] = {}
    loading: dict[object, asyncio.Task[bytes | None]] = {}
    size: int = 0


class EncodedListCache[Query]:
    """A cache of encoded instance lists, limited to ``--max-list-cache`` bytes.

    When the cache is full, it evicts all lists of the service that was least recently encoded.

    Attributes:
        default_query: A query that is cached even if the service has reached ``MAX_CACHED_QUERIES``.
    """

    default_query: Query

    def __init__(self, context: ApiContext) -> None:
        registry = self._registry = context.registry
        self._max_bytes = context.settings.max_list_cache
        self._subscriptions = registry.subscriptions
        self._cached: OrderedDict[ServiceKey, _CachedLists] = OrderedDict()
        self._turns: WeakValueDictionary[ServiceKey, asyncio.Lock] = WeakValueDictionary()
        self.cached_bytes = 0
        # Without this, the lists of short-lived services would remain until they had filled the cache.
        registry.listeners[ServiceRemoved].append(lambda event: self._evict_service(event.service))

    def encode_list(self, key: ServiceKey, query: Query) -> bytes:
        """Encode a service's instance list for the given query, bypassing the cache."""
        raise NotImplementedError

    def _encode_parts(self, service: Service, query: Query) -> Iterator[bytes]:
        """Yield the bytes of :meth:`encode_list`, reading all mutable state before the first part."""
        raise NotImplementedError

    def _measure_query(self, query: Query) -> int:
        """Return the approximate memory that a query uses, which can far exceed the size of its result."""
        raise NotImplementedError

    def is_large_list(self, key: ServiceKey) -> bool:
        service = self._registry.catalog.get_service(key)
        if service is None or len(service.instances) <= ITEMS_PER_STEP:
            return False
        if len(service.instances) > LARGE_LIST_INSTANCES:
            return True
        sizes = accumulate(metadata_size(instance.metadata) for instance in service.instances.values())
        return any(size > LARGE_LIST_METADATA_BYTES for size in sizes)

    def _needs_steps(self, service: Service, _query: Query, /) -> bool:
        return self.is_large_list(service.key)

    def find_encoded_list(self, key: ServiceKey, query: Query) -> bytes | None:
        """Return an encoded list, or ``None`` if the caller must use :meth:`load_large_list`."""
        service = self._registry.catalog.get_service(key)
        if service is None:
            return self.encode_list(key, query)
        data = self._open_lists(service).by_query.get(query)
        if data is not None and len(data) <= MAX_CACHED_LARGE_BYTES:
            return data
        return None if self._needs_steps(service, query) else self.get_encoded_list(key, query)

    async def load_large_list(
        self, key: ServiceKey, query: Query, convert: Conversion | None = None
    ) -> bytes | None:
        """Encode the current list in steps, or return ``None`` if it needs :meth:`encode_large_list`.

        Concurrent callers share the work, because one change can end thousands of long polls. With
        ``convert``, only the converted list is returned and cached, because it can be far smaller.
        """
        service = self._registry.catalog.get_service(key)
        if service is None:
            return None
        lists, name = self._open_lists(service), (query, convert)
        if name in lists.variants:
            return lists.variants[name]

        def finish(task: asyncio.Task[bytes | None]) -> None:
            del lists.loading[name]
            data = None if task.cancelled() or task.exception() else task.result()
            if data and self._cached.get(key) is lists:
                self._cache_list(key, query, data, convert)

        if name not in lists.loading:
            data = lists.by_query.get(query)
            parts = iter([data]) if data else self._encode_parts(service, query)
            # Take the first part now, so that the list has the version that the callers saw.
            joining = self._join_list(key, chain([next(parts)], parts), convert)
            lists.loading[name] = asyncio.create_task(joining)
            lists.loading[name].add_done_callback(finish)
        return await asyncio.shield(lists.loading[name])

    async def _join_list(
        self, key: ServiceKey, parts: Iterator[bytes], convert: Conversion | None
    ) -> bytes | None:
        # A service can need dozens of lists at once. Encode them in turn to limit memory and time per step.
        async with self._turns.setdefault(key, asyncio.Lock()):
            joined = bytearray()
            async for part in paced(parts):
                joined += part
                if len(joined) > MAX_CACHED_LARGE_BYTES:
                    return None
            return await run_paced(convert(bytes(joined))) if convert else bytes(joined)

    def encode_large_list(self, key: ServiceKey, query: Query) -> Iterator[bytes]:
        """Yield the list as it is when iteration starts. The service can change between the parts."""
        service = self._registry.catalog.get_service(key)
        yield from [self.encode_list(key, query)] if service is None else self._encode_parts(service, query)

    def get_encoded_list(self, key: ServiceKey, query: Query) -> bytes:
        service = self._registry.catalog.get_service(key)
        if service is None:
            return self.encode_list(key, query)
        data = self._open_lists(service).by_query.get(query)
        if data is None:
            data = self.encode_list(key, query)
            self._cache_list(key, query, data, None)
        return data

    def _open_lists(self, service: Service) -> _CachedLists:
        """Return the entry for a service's current version, which replaces any outdated entry."""
        cached, is_synced = self._cached.get(service.key), self._subscriptions.initial_sync_complete
        if cached is None or cached.version != service.version or cached.is_synced is not is_synced:
            self._evict_service(service.key)
            cached = self._cached[service.key] = _CachedLists(service.version, is_synced, {})
        return cached

    def _cache_list(self, key: ServiceKey, query: Query, data: bytes, convert: Conversion | None) -> None:
        cached = self._cached[key]
        table, name = (cached.variants, (query, convert)) if convert else (cached.by_query, query)
        if name in table or (len(table) >= MAX_CACHED_QUERIES and query != self.default_query):
            return
        table[name] = data
        size = len(data) + ENTRY_OVERHEAD_BYTES + self._measure_query(query)
        self._cached.move_to_end(key)
        cached.size += size
        self.cached_bytes += size
        while self.cached_bytes > self._max_bytes:
            self._evict_service(next(iter(self._cached)))

    def _evict_service(self, key: ServiceKey) -> None:
        cached = self._cached.pop(key, None)
        if cached is not None:
            self.cached_bytes -= cached.size


def select_in_parts(
    instances: Sequence[Instance], select: Callable[[Sequence[Instance]], list[Instance]]
) -> Generator[bytes, None, list[Instance]]:
    """Filter instances, yielding an empty part wherever the caller can pause."""
    selected = []
    for part in split_into_steps(instances):
        selected += select(part)
        yield b""
    return selected


def insert_instances(
    envelope: object,
    field: bytes,
    instances: Sequence[Instance],
    convert: Callable[[Sequence[Instance]], Sequence[object]],
) -> Iterator[bytes]:
    """Encode ``envelope`` in parts, with the converted instances in place of its empty list ``field``."""
    head, _, tail = msgspec.json.encode(envelope).partition(b'"%b":[]' % field)
    yield b'%b"%b":[' % (head, field)
    for n, part in enumerate(split_into_steps(instances)):
        items = msgspec.json.encode(convert(part))[1:-1]
        yield b"," + items if n else items
    yield b"]" + tail


class ListQuery(NamedTuple):
    """The options that determine the content of an instance list.

    Secret metadata is removed before the filter applies, so that a selector cannot test its values.
    """

    instance_filter: InstanceFilter = NO_FILTER
    hides_secrets: bool = False

    def select_instances(self, instances: Iterable[Instance]) -> list[Instance]:
        return self.instance_filter.filter_instances(
            map(omit_secrets, instances) if self.hides_secrets else instances
        )

    def with_any_health(self) -> ListQuery:
        return self._replace(instance_filter=self.instance_filter._replace(healthy=None))


class ServiceListCache(EncodedListCache[ListQuery]):
    default_query = ListQuery()

    def get_list_revision(self, key: ServiceKey, query: ListQuery) -> str:
        """Return the revision of an instance list. It also changes when the initial sync completes."""
        service = self._registry.catalog.get_service(key)
        revision = self._registry.subscriptions.format_revision(service.version if service else 0)
        if query.hides_secrets:
            revision += ".redacted"
        return revision if self._registry.subscriptions.initial_sync_complete else f"{revision}.unsettled"

    def encode_list(self, key: ServiceKey, query: ListQuery) -> bytes:
        service = self._registry.catalog.get_service(key)
        instances = service.instances.values() if service else ()
        result = self._make_empty_list(key, query)
        result.instances = query.select_instances(instances)
        if result.protect_threshold is not None:
            matching = query.with_any_health().select_instances(instances)
            result.protected = is_protected(matching, result.protect_threshold)
        return msgspec.json.encode(result)

    def _encode_parts(self, service: Service, query: ListQuery) -> Iterator[bytes]:
        result, any_health = self._make_empty_list(service.key, query), query.with_any_health()
        matching = yield from select_in_parts(list(service.instances.values()), any_health.select_instances)
        result.protected = is_protected(matching, result.protect_threshold)
        shown = yield from select_in_parts(
            matching, NO_FILTER._replace(healthy=query.instance_filter.healthy).filter_instances
        )
        yield from insert_instances(result, b"instances", shown, list)

    def _measure_query(self, query: ListQuery) -> int:
        return 0 if query.instance_filter == NO_FILTER else estimate_filter_size(query.instance_filter)

    def _make_empty_list(self, key: ServiceKey, query: ListQuery) -> ServiceList:
        saved = self._registry.catalog.durable_records.saved_splits.get(key)
        split = saved and saved.balancing and saved.balancing.split
        return ServiceList(
            namespace=key.namespace,
            group=key.group,
            service=key.name,
            revision=self.get_list_revision(key, query),
            settled=self._registry.subscriptions.initial_sync_complete,
            instances=[],
            protect_threshold=self._registry.catalog.durable_records.protect_threshold(key),
            saved_split={subset.selector: subset.percent for subset in split or ()} or msgspec.UNSET,
        )
