"""Maps manifest records to the registry's HTTP API, in order to fetch, write and delete them.

Fetched records are converted to the types in ``schema``, so they can be compared directly with parsed
manifests. Data that a manifest cannot express is kept separately in :class:`StoredRecord`.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from typing import Any, Final, NamedTuple, cast

import msgspec

from rollbook.model.config_responses import ConfigInfo, GrayVersions
from rollbook.model.configs import (
    ENCRYPTED_DATA_KEY_HEADER,
    compute_md5,
    guess_config_type,
    make_gray_query,
    make_precondition,
)
from rollbook.model.records import RESOURCE_METADATA_KEY, AllSettings, Check
from rollbook.net.http_client import config_url_path, instance_url_path, service_url_path
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.admin.namespaces import fetch_namespaces, namespace_url_path
from rollbook_cli.admin.roles import BUILT_IN_ROLES, Permissions, fetch_roles, role_url_path
from rollbook_cli.configs.content import fetch_formal_text, write_config
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.conditional_writes import require_unchanged
from rollbook_cli.manifests.schema import (
    BalancingSpec,
    CheckSpec,
    ClusterSpec,
    Configuration,
    ExternalInstance,
    GrantSpec,
    GrayRelease,
    InstanceOverride,
    Namespace,
    ProxySpec,
    Record,
    Role,
    ServiceGrantSpec,
    ServicePolicy,
    SubsetSpec,
    get_namespace,
    make_settings,
    make_spec,
)
from rollbook_cli.output.formats import select_fields
from rollbook_cli.services.fetching import fetch_overrides
from rollbook_common.api.record_specs import parse_instance_spec
from rollbook_common.api.responses import PersistentInstances
from rollbook_common.program.progress import Progress

MAX_PARALLEL_REQUESTS: Final = 16

_NAMESPACE_FIELDS: Final = ("title", "description", "max_services", "max_instances")


class StoredRecord(NamedTuple):
    """A record that was fetched from the registry.

    Attributes:
        source: the custom resource or ConfigMap that manages the record, if any.
        instance_id: the human-readable ID of an instance. Manifests cannot set it, so updates preserve it.
        etag: the record's ETag. It is empty for configurations, which use ``md5``.
    """

    record: Record
    source: str = ""
    instance_id: str = ""
    md5: str = ""
    etag: str = ""


async def map_in_parallel[T, R](
    function: Callable[[T], Awaitable[R]], items: Sequence[T], *, label: str = "Fetching"
) -> list[R]:
    """Call a function for each item with limited concurrency. The first error cancels the other calls."""
    results: dict[int, R] = {}
    pending = enumerate(items)
    progress = Progress(label, len(items))

    async def work() -> None:
        for n, item in pending:
            results[n] = await function(item)
            progress.advance()

    workers = [asyncio.create_task(work()) for _ in range(MAX_PARALLEL_REQUESTS)]
    try:
        with progress:
            await asyncio.gather(*workers)
    finally:
        for worker in workers:
            worker.cancel()
    return [results[n] for n in range(len(items))]


async def can_read_all_services(api: ApiClient, namespace: str) -> bool:
    """Return whether lists of service records are complete for this client. ``*`` means all namespaces."""
    found = await api.get("/permissions", Permissions)
    return not found.services_enforced or any(
        grant.access != "write-only"
        and matches_wildcards(grant.namespace, namespace)
        and grant.group == grant.service == WILDCARD
        for grant in found.services
    )


async def can_read_all_configs(api: ApiClient, *, namespace: str, group: str) -> bool:
    """Return whether a list of configurations is complete for this client. A name can be ``*`` for all."""
    return any(
        grant.access != "write-only"
        and matches_wildcards(grant.namespace, namespace)
        and matches_wildcards(grant.group, group)
        and matches_wildcards(grant.data_id, WILDCARD)
        for grant in (await api.get("/permissions", Permissions)).configs
    )


async def fetch_records(
    api: ApiClient,
    kind: type[Record],
    *,
    namespace: str | None = None,
    identities: Collection[str] | None = None,
) -> list[StoredRecord]:
    """Fetch the records of one kind.

    Args:
        namespace: the Rollbook namespace to read, or ``None`` for all. This filter does not apply to
            Namespace and Role records.
        identities: the records that the caller needs. This is only a hint, so the result may contain more.
    """
    filters = {} if namespace is None else {"namespace": namespace}
    if kind is Configuration:
        return await _fetch_configs(api, filters, identities)
    if kind is GrayRelease:
        return await _fetch_gray_releases(api, filters, identities)
    found = [each async for each in _FETCHERS[kind](api)]
    return [each for each in found if namespace is None or get_namespace(each.record) in {None, namespace}]


async def _fetch_instances(api: ApiClient) -> AsyncIterator[StoredRecord]:
    answer = await api.fetch_json("/persistent-instances", PersistentInstances, scoped=False)
    for stored in answer.definitions:
        entry = stored.entry
        record = ExternalInstance(
            namespace=entry.namespace,
            group=entry.group,
            service=entry.service,
            ip=entry.ip,
            port=entry.port,
            cluster=entry.cluster,
            weight=entry.weight,
            enabled=entry.enabled,
            alive=False if entry.alive is False else None,
            metadata=_drop_mark(entry.metadata),
            check=_make_check_spec(stored.check),
        )
        source = entry.metadata.get(RESOURCE_METADATA_KEY, "")
        yield StoredRecord(
            record, source and f"ExternalInstance {source}", entry.instance_id, etag=stored.etag
        )


async def _fetch_policies(api: ApiClient) -> AsyncIterator[StoredRecord]:
    for listed in (await api.fetch_json("/settings", AllSettings, scoped=False)).services:
        settings, balancing = listed.settings, listed.settings.balancing
        record = ServicePolicy(
            namespace=listed.namespace,
            group=listed.group,
            service=listed.service,
            protect_threshold=settings.protect_threshold,
            balancing=None
            if balancing is None
            else BalancingSpec(
                strategy=balancing.strategy,
                prefer_zone=balancing.prefer_zone,
                slow_start=balancing.slow_start,
                split=[SubsetSpec(selector=s.selector, percent=s.percent) for s in balancing.split or ()],
            ),
            proxy=None
            if settings.proxy is None
            else ProxySpec(timeout=settings.proxy.timeout, attempts=settings.proxy.attempts),
            check=_make_check_spec(settings.check),
            metadata=_drop_mark(settings.metadata),
            clusters={
                name: ClusterSpec(check=_make_check_spec(cluster.check), metadata=cluster.metadata)
                for name, cluster in settings.clusters.items()
            },
            ephemeral=settings.ephemeral,
        )
        source = settings.metadata.get(RESOURCE_METADATA_KEY, "")
        yield StoredRecord(record, source and f"ServicePolicy {source}", etag=listed.etag)


async def _fetch_overrides(api: ApiClient) -> AsyncIterator[StoredRecord]:
    for each in await fetch_overrides(api):
        values = each.override
        yield StoredRecord(
            InstanceOverride(
                namespace=each.namespace,
                group=each.group,
                service=each.service,
                instance=each.key,
                enabled=values.enabled,
                weight=values.weight,
                metadata=values.metadata,
                reason=values.reason,
            ),
            etag=each.etag,
        )


async def _fetch_namespaces(api: ApiClient) -> AsyncIterator[StoredRecord]:
    for each in await fetch_namespaces(api):
        if each.record is not None:
            yield StoredRecord(
                Namespace(name=each.namespace, **select_fields(each.record, *_NAMESPACE_FIELDS)),
                etag=each.etag,
            )


async def _fetch_roles(api: ApiClient) -> AsyncIterator[StoredRecord]:
    for role in await fetch_roles(api):
        fields: dict[str, Any] = msgspec.structs.asdict(role) | {
            "grants": [
                GrantSpec(
                    access=cast("Any", g.access),
                    namespace=g.namespace,
                    group=g.group,
                    data_id=g.data_id,
                    services=bool(g.services),
                )
                for g in role.grants
                if not role.built_in  # a manifest lists only the members of a built-in role
            ],
            "service_grants": [
                ServiceGrantSpec(
                    access=cast("Any", g.access), namespace=g.namespace, group=g.group, service=g.service
                )
                for g in role.service_grants or ()
            ],
        }
        del fields["built_in"], fields["etag"]
        yield StoredRecord(Role(name=str(fields.pop("role")), **fields), etag=role.etag or "")


async def _fetch_configs(
    api: ApiClient, filters: dict[str, str], identities: Collection[str] | None
) -> list[StoredRecord]:
    listed = [
        info
        for info in await api.list_configs(filters)
        if identities is None or f"{info.namespace}/{info.group}/{info.data_id}" in identities
    ]
    found = await map_in_parallel(functools.partial(_fetch_config, api), listed)
    return [each for each in found if each is not None]


async def _fetch_config(api: ApiClient, info: ConfigInfo) -> StoredRecord | None:
    present = await fetch_formal_text(api, info.data_id, namespace=info.namespace, group=info.group)
    if not present.text:
        return None  # The configuration was deleted after it was listed.
    record = Configuration(
        namespace=info.namespace,
        group=info.group,
        data_id=info.data_id,
        type="" if info.type == guess_config_type(info.data_id) else info.type,
        description=info.description,
        tags=[*info.tags],
        app=info.app,
        use=info.use,
        effect=info.effect,
        schema=info.schema,
        encrypted_data_key=present.encrypted_data_key,
        text=present.text.decode(),
    )
    return StoredRecord(record, info.source, md5=present.md5)


async def _fetch_gray_releases(
    api: ApiClient, filters: dict[str, str], identities: Collection[str] | None
) -> list[StoredRecord]:
    if identities is None:
        listed = await api.list_configs(filters | {"gray": "true"})
        configs = [f"{info.namespace}/{info.group}/{info.data_id}" for info in listed]
    else:
        configs = sorted({identity.rpartition("/")[0] for identity in identities})

    async def fetch(config: str) -> list[StoredRecord]:
        try:
            return await _fetch_gray_releases_of(api, config)
        except RefusedError as error:
            # When planning changes, leave it to the dry run to report the manifest that is at fault.
            if identities is None or error.code not in {"bad_value", "forbidden"}:
                raise
            return []

    return [each for found in await map_in_parallel(fetch, configs) for each in found]


async def _fetch_gray_releases_of(api: ApiClient, config: str) -> list[StoredRecord]:
    namespace, group, data_id = config.split("/", 2)
    path, scope = f"{config_url_path(data_id)}/gray", {"namespace": namespace, "group": group}
    found = []
    for rule in (await api.get(path, GrayVersions, scope)).gray:
        response = await api.fetch_text(f"{path}/{rule.gray}", scope)
        record = GrayRelease(
            namespace=namespace,
            group=group,
            data_id=data_id,
            ips=rule.ips,
            clients=rule.clients,
            tag=rule.tag,
            text=response.body.decode(),
            encrypted_data_key=response.headers.get(ENCRYPTED_DATA_KEY_HEADER, ""),
        )
        found.append(StoredRecord(record, md5=compute_md5(response.body)))
    return found


_FETCHERS: Final[dict[type[Record], Any]] = {
    Namespace: _fetch_namespaces,
    ServicePolicy: _fetch_policies,
    ExternalInstance: _fetch_instances,
    InstanceOverride: _fetch_overrides,
    Role: _fetch_roles,
}


async def write_record(api: ApiClient, record: Record, present: StoredRecord | None) -> None:
    """Create a record or replace the existing one. The write fails if the record is no longer ``present``."""
    unchanged = require_unchanged(None if present is None else present.etag)
    match record:
        case ExternalInstance():
            instance_id = present.instance_id if present is not None else ""
            await api.write_instance(parse_instance_spec(make_spec(record), instance_id), unchanged)
        case ServicePolicy():
            await api.write_settings(*make_settings(record), unchanged)
        case InstanceOverride():
            override = {
                "enabled": record.enabled,
                "weight": record.weight,
                "metadata": record.metadata,
                "reason": record.reason,
            }
            path = f"{instance_url_path(record.service, record.instance)}/override"
            await api.write("PUT", path, override, _get_scope(record), unchanged)
        case Namespace():
            await api.write(
                "PUT",
                namespace_url_path(record.name),
                select_fields(record, *_NAMESPACE_FIELDS),
                {},
                unchanged,
            )
        case Role():
            fields = msgspec.structs.asdict(record) | {
                "grants": [msgspec.structs.asdict(grant) for grant in record.grants],
                "service_grants": [msgspec.structs.asdict(grant) for grant in record.service_grants],
            }
            del fields["name"]
            # A built-in role always exists, but it is listed only once it has been assigned.
            is_unlisted = present is None and record.name in BUILT_IN_ROLES
            await api.write("PUT", role_url_path(record.name), fields, {}, {} if is_unlisted else unchanged)
        case Configuration():
            await write_config(
                api,
                record.data_id,
                record.text.encode(),
                expected_md5=present.md5 if present is not None else "",
                details=_make_details(record),
            )
        case GrayRelease():
            query = _get_scope(record) | make_gray_query(record.ips + record.clients)
            headers = make_precondition(present.md5 if present is not None else "")
            headers[ENCRYPTED_DATA_KEY_HEADER] = record.encrypted_data_key
            await api.write("PUT", _gray_url_path(record), record.text.encode(), query, headers)


def _make_details(record: Configuration) -> dict[str, Any]:
    details = {"type": record.effective_type, "description": record.description}
    # write_config() prefers query parameters, in which the registry trims tags. Setting a field that has no
    # parameter makes it send a JSON body instead.
    if any(tag != tag.strip() for tag in record.tags):
        details["use"] = record.use
    return _get_scope(record) | details | record.optional_details


def _gray_url_path(record: GrayRelease) -> str:
    return f"{config_url_path(record.data_id)}/gray/{record.gray_name}"


async def delete_record(api: ApiClient, record: Record) -> None:
    """Delete a record. It is not an error if the record no longer exists."""
    match record:
        case ExternalInstance():
            path = f"{instance_url_path(record.service, record.key)}/definition"
        case ServicePolicy():
            path = f"{service_url_path(record.service)}/settings"
        case InstanceOverride():
            path = f"{instance_url_path(record.service, record.instance)}/override"
        case Namespace():
            path = namespace_url_path(record.name)
        case Role():
            path = role_url_path(record.name)
        case Configuration():
            path = config_url_path(record.data_id)
        case GrayRelease():
            path = _gray_url_path(record)
    await api.delete_if_present(path, _get_scope(record))


def _get_scope(record: Record) -> dict[str, str]:
    return {
        name: value for name in ("namespace", "group") if (value := getattr(record, name, None)) is not None
    }


def _drop_mark(metadata: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in metadata.items() if key != RESOURCE_METADATA_KEY}


def _make_check_spec(check: Check | None) -> CheckSpec | None:
    return None if check is None else CheckSpec(**msgspec.structs.asdict(check))
