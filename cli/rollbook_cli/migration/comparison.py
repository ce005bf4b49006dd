"""Compares everything in Nacos with Rollbook. Anything that only Rollbook has is irrelevant."""

import contextlib
import dataclasses
import functools
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model import Instance, ServiceList
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import (
    DEFAULT_NAMESPACE,
    NO_PORT,
    InstanceKey,
    ServiceKey,
    format_instance_key,
    format_url_host,
)
from rollbook.net.http_client import service_url_path
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.manifests.registry_requests import fetch_records, map_in_parallel
from rollbook_cli.manifests.schema import (
    CheckSpec,
    ClusterSpec,
    ExternalInstance,
    InstanceOverride,
    Namespace,
    Record,
    ServicePolicy,
    make_spec,
    record_id,
)
from rollbook_cli.migration import newer_features
from rollbook_cli.migration.accounts import AccountComparison
from rollbook_cli.migration.clients import NacosClients
from rollbook_cli.migration.configs import ConfigComparison, name_of
from rollbook_cli.migration.report import UNCHECKED, Report
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import select_fields
from rollbook_common.nacos_client.accounts import read_accounts
from rollbook_common.nacos_client.copy_marks import MARK_KEYS, find_bridge_origin, is_native
from rollbook_common.nacos_client.instance_catalog import (
    NacosCluster,
    NacosInstance,
    NacosService,
    find_service_namespaces,
    list_all_instances,
    read_service,
)
from rollbook_common.nacos_client.listings import RemoteNamespace, RemoteServer
from rollbook_common.nacos_client.node_state import NacosNode
from rollbook_common.nacos_client.remote_settings import RemoteAddress

_FIRST_VERSION_WITH_GRAY_HISTORY: Final = (2, 5)
_REPEAT_AFTER_MOVE: Final = (
    "if the instance runs in a pod or its address changes, set the override again after you move it"
)


@dataclasses.dataclass(frozen=True)
class NacosSettings:
    remote_addresses: Sequence[RemoteAddress]
    remote_credentials_file: Path | None
    remote_ca_file: Path | None
    service_patterns: Sequence[tuple[str, str]] = ()


async def compare_with_nacos(
    api: ApiClient,
    settings: NacosSettings,
    local_names: Mapping[str, str],
    *,
    ignored_users: Collection[str],
    login: str,
    gray_tags: Collection[str] | None,
    is_ai_disabled: bool,
) -> Report:
    """Return the findings. ``local_names`` maps Nacos namespaces to Rollbook namespaces with other IDs."""
    report, nodes = Report(), []
    async with contextlib.AsyncExitStack() as stack:
        nacos = await stack.enter_async_context(RemoteServer(settings))
        for address in settings.remote_addresses:
            node = RemoteServer(dataclasses.replace(settings, remote_addresses=[address]))
            nodes.append(NacosNode((await stack.enter_async_context(node)).api, address.url))
        with report.checking("", "everything"):
            await _Comparison(api, nacos, report).run(
                nodes, local_names, gray_tags, is_ai_disabled=is_ai_disabled
            )
            with report.checking("", "users"):
                accounts = await read_accounts(nacos.api)
                await AccountComparison(api, accounts, report, local_names).run(ignored_users, login)
    return report


class _Comparison:
    def __init__(self, api: ApiClient, nacos: RemoteServer, report: Report) -> None:
        self._api, self._nacos, self._report = api, nacos, report
        self._clients = NacosClients(report)
        self._present: dict[str, Record] = {}

    async def run(
        self,
        nodes: list[NacosNode],
        local_names: Mapping[str, str],
        tags: Collection[str] | None,
        *,
        is_ai_disabled: bool,
    ) -> None:
        report, clients = self._report, self._clients
        declared = await self._nacos.list_namespaces()
        for kind in (Namespace, ServicePolicy, ExternalInstance, InstanceOverride):
            self._present |= {record_id(r.record): r.record for r in await fetch_records(self._api, kind)}
        await clients.read(NacosNode(self._nacos.api, nodes[0].url), nodes)
        versions = newer_features.check_versions(clients.versions, report)
        if tags is None and any(version < _FIRST_VERSION_WITH_GRAY_HISTORY for version in versions):
            detail = (
                "Nacos does not reveal tag releases before version 2.5; name their tags with --gray-tags, "
                "or pass --gray-tags='' if you use none"
            )
            report.add("", "gray-release", "", UNCHECKED, detail=detail)
        # Clients can use a namespace that has never been created.
        configs = await self._search_configs()
        used = {
            DEFAULT_NAMESPACE,
            *declared,
            *await self._search_service_namespaces(),
            *(namespace for namespace, _, _ in (*configs, *clients.registered, *clients.subscribers)),
        }
        for name in local_names.keys() - used:
            detail = f"Nacos has no namespace with this ID; --namespaces accepts {', '.join(sorted(used))}"
            report.add(name, "namespace", name, UNCHECKED, detail=detail)
        for key, subscribers in clients.subscribers.items():
            report.add(key.namespace, "service", _name(key), "subscribers", addresses=subscribers)
        for name in sorted(used):
            report.namespaces[name] = local_names.get(name, name)
            if name in declared:
                self._compare_namespace(name, declared[name])
            with report.checking(name, "services"):
                # The listing comes from one node, which may lag behind the node that a client uses.
                registered = (key for key in clients.registered if key.namespace == name)
                services = {*await self._nacos.list_services(name, allow_partial=False), *registered}
                await map_in_parallel(self._compare_service, [*services], label="Comparing services")
            with report.checking(name, "configs"):
                comparison = ConfigComparison(self._api, self._nacos, clients, report, tags or ())
                await comparison.run(name, [key for key in configs if key.namespace == name], versions)
            await newer_features.check_tables(
                self._nacos.api, name, versions, report, is_ai_disabled=is_ai_disabled
            )

    async def _search_configs(self) -> set[ConfigKey]:
        configs: set[ConfigKey] = set()
        with self._report.checking("", "configs"):
            configs, literal, unreadable = await self._nacos.search_all_configs()
            for key in unreadable - configs:
                detail = (
                    "Nacos 3 keeps this configuration under the empty namespace ID, where no client can read "
                    "it; it was either deleted or never migrated from Nacos 2"
                )
                self._report.note(key.namespace, "config", name_of(key), detail)
            for key in literal:
                detail = (
                    'a client has published it under the literal tenant "public", which the console and the '
                    "bridge do not read; publish it in Rollbook, and delete it in Nacos with that client"
                )
                self._report.add(key.namespace, "config", name_of(key), UNCHECKED, detail=detail)
        return configs

    async def _search_service_namespaces(self) -> set[str]:
        with self._report.checking("", "services"):
            if (found := await find_service_namespaces(self._nacos.api)) is not None:
                return found
            self._report.not_checked.append("Services without instances in namespaces that nobody created.")
        return set()

    def _compare_namespace(self, name: str, remote: RemoteNamespace) -> None:
        local = self._report.namespaces[name]
        record = Namespace(name=local, title=remote.title, description=remote.description)
        if local == DEFAULT_NAMESPACE:
            return
        if (present := self._present.get(record_id(record))) is None:
            self._compare_record(record, name, "namespace", local)
        elif fields := _find_differences(make_spec(record), make_spec(present)):
            self._report.note(name, "namespace", local, f"differs in {', '.join(fields)}")

    async def _compare_service(self, key: ServiceKey) -> None:
        report, name = self._report, _name(key)
        place = {"namespace": report.namespaces[key.namespace], "group": key.group, "service": key.name}
        with report.checking(key.namespace, "service", name):
            # Nacos 2 updates a service's list of clusters only when it reads the instances.
            instances = await list_all_instances(self._nacos.api, key)
            service = await read_service(self._nacos.api, key)
            native, persistent = {*self._clients.registered.get(key, ())}, set()
            for instance in instances:
                address = instance.ip, instance.port
                if not instance.ephemeral:
                    persistent.add(address)
                    cluster = service.clusters.get(instance.cluster_name, NacosCluster())
                    record = _make_instance(place, instance, cluster)
                    self._compare_record(
                        record, key.namespace, "persistent-instance", name, _format_address(*address)
                    )
                elif not _is_bridge_copy(instance):
                    native.add(address)
                    if not instance.enabled and instance.port != NO_PORT:
                        self._compare_offline_instance(key, place, instance)
            if addresses := [_format_address(*address) for address in native - persistent]:
                report.add(key.namespace, "service", name, "instances", addresses=addresses)
            ephemeral = [i for i in instances if i.ephemeral and i.port != NO_PORT]
            self._compare_weights(key, place, [i for i in ephemeral if not _is_bridge_copy(i)])
            self._compare_settings(key, place, service)
            await self._compare_copies(key, place, [i for i in ephemeral if _is_bridge_copy(i)])

    def _compare_offline_instance(
        self, key: ServiceKey, place: dict[str, Any], instance: NacosInstance
    ) -> None:
        """Check that an offline instance has an override. Otherwise, it would register as enabled."""
        try:
            record = InstanceOverride(**place, instance=_format_key(instance), enabled=False)
        except ValueError:
            return  # Rollbook would reject the registration too
        address = _format_address(instance.ip, instance.port)
        command = _format_command(place, record.instance, disabled=True, absent=True)
        advice = f"to keep it offline, apply --manifests or run {command}; {_REPEAT_AFTER_MOVE}"
        self._compare_record(record, key.namespace, "offline-instance", _name(key), address, advice=advice)

    def _compare_weights(self, key: ServiceKey, place: dict[str, Any], native: list[NacosInstance]) -> None:
        """Report the weights that may be reset when the instances move to Rollbook.

        Nacos does not reveal whether a weight was set by an administrator or by the application. The
        manifests contain no overrides for weights, because an override would prevent the application from
        changing its own weight.
        """
        by_weight: dict[float, list[str]] = {}
        for instance in native:
            override = self._find_override(place, _format_key(instance))
            if instance.weight != 1 and (override is None or override.weight != instance.weight):
                by_weight.setdefault(instance.weight, []).append(_format_key(instance))
        add = functools.partial(self._report.add, key.namespace, "instance-weight", _name(key))
        for weight, keys in by_weight.items():
            command = _format_command(place, "INSTANCE", weight=weight, absent=True)
            detail = f"unless the application sets this weight itself, run {command}; {_REPEAT_AFTER_MOVE}"
            add("missing", addresses=keys, detail=detail)

    async def _compare_copies(
        self, key: ServiceKey, place: dict[str, Any], copies: list[NacosInstance]
    ) -> None:
        """Report copies whose state or weight differs from the original. Either side may have changed."""
        if not copies:
            return
        scope = {"namespace": place["namespace"], "group": key.group}
        weights: dict[str, set[float]] = {}  # The set is empty if the instance is offline.
        for each in (await self._api.get(service_url_path(key.name), ServiceList, scope)).instances:
            if is_native(each):
                instance_key = format_instance_key(ip=each.ip, port=each.port, cluster=each.cluster)
                weights.setdefault(instance_key, set())
                if each.enabled:
                    weights[instance_key].add(each.weight)
        add = functools.partial(self._report.add, key.namespace, "exported-instance", _name(key))
        for copy in copies:
            instance_key = _format_key(copy)
            if instance_key not in weights:
                continue
            local_weights = weights[instance_key]
            if local_weights and not copy.enabled:
                detail = _explain_offline(place, instance_key)
            elif copy.enabled and not local_weights:
                detail = "it is offline in Rollbook, but Nacos still lists its copy; check the bridge"
            elif copy.enabled and copy.weight not in local_weights:
                command = _format_command(place, instance_key, weight=copy.weight)
                detail = (
                    f"its weight is {max(local_weights)} in Rollbook and {copy.weight} in Nacos; to keep the "
                    f"Rollbook weight, set it in Nacos too; to keep the Nacos weight, run {command}"
                )
            else:
                continue
            add("different", addresses=[_format_address(copy.ip, copy.port)], detail=detail)

    def _find_override(self, place: dict[str, Any], instance_key: str) -> InstanceOverride | None:
        try:
            found = self._present.get(record_id(InstanceOverride(**place, instance=instance_key)))
        except ValueError:
            return None  # Rollbook does not accept this key
        return found if isinstance(found, InstanceOverride) else None

    def _describe_instance_differences(self, record: ExternalInstance, present: ExternalInstance) -> str:
        """Compare a persistent instance as its callers see it, with any override applied."""
        place = select_fields(present, "namespace", "group", "service")
        instance_key = format_instance_key(ip=present.ip, port=present.port, cluster=present.cluster)
        if override := self._find_override(place, instance_key):
            values = select_fields(override, "enabled", "weight")
            present = msgspec.structs.replace(present, **{k: v for k, v in values.items() if v is not None})
        fields = _find_instance_differences(record, present)
        detail = f"differs in {', '.join(fields)}" if fields else ""
        if present.enabled and not record.enabled:
            detail += f"; {_explain_offline(place, instance_key)}"
        return detail

    def _compare_settings(self, key: ServiceKey, place: dict[str, Any], service: NacosService) -> None:
        clusters, unsupported = {}, []
        if service.selector.get("type", "none") != "none":
            unsupported.append("Rollbook does not support service selectors")
        for name, cluster in service.clusters.items():
            try:
                clusters[name] = ClusterSpec(check=_make_check(cluster), metadata=cluster.metadata)
            except Problem as problem:
                unsupported.append(f"cluster {name}: {problem.detail}")
        for reason in unsupported:
            detail = f"{reason}; remove this setting in Nacos when you no longer need it"
            self._report.add(key.namespace, "service-settings", _name(key), "unsupported", detail=detail)
        record = ServicePolicy(
            **place,
            protect_threshold=service.protect_threshold or None,
            metadata=service.metadata,
            clusters={name: spec for name, spec in clusters.items() if spec != ClusterSpec()},
        )
        if record != ServicePolicy(**place):
            self._compare_record(record, key.namespace, "service-settings", _name(key))

    def _compare_record(
        self, record: Record, namespace: str, kind: str, name: str, *addresses: str, advice: str = ""
    ) -> None:
        """Report a record that Rollbook lacks in whole or in part. Manifests never replace a value."""
        add = functools.partial(self._report.add, namespace, kind, name, addresses=addresses)
        present = self._present.get(record_id(record))
        if present is None and getattr(record, "group", "") == newer_features.MCP_SERVICE_GROUP:
            add("unsupported", detail=newer_features.explain_feature("MCP server"))
            return
        if isinstance(record, ExternalInstance) and isinstance(present, ExternalInstance):
            if detail := self._describe_instance_differences(record, present):
                add("different", detail=detail)
            return
        if present is not None:
            wanted, known = make_spec(record), make_spec(present)
            if not known.get("protectThreshold"):
                known.pop("protectThreshold", None)  # the Nacos API stores 0 if there is no threshold
            merged = _fill_in(known, wanted)
            if fields := _find_differences(wanted, merged):
                add("different", detail=f"differs in {', '.join(fields)}")
            if merged == known:
                return
            record = msgspec.convert(merged, type(record))
        try:
            self._report.add_record(record)
        except Problem as problem:
            add("unsupported", detail=problem.detail)
        else:
            add("missing", detail=advice, is_in_manifests=True)


def _format_key(instance: NacosInstance) -> InstanceKey:
    return format_instance_key(ip=instance.ip, port=instance.port, cluster=instance.cluster_name)


def _format_command(place: dict[str, Any], instance: str, **options: object) -> str:
    scope = {"namespace": place["namespace"], "group": place["group"]}
    command = format_follow_up(t"rollbook override set {place['service']} {instance}", **options, **scope)
    return f"`{command}`"


def _explain_offline(place: dict[str, Any], instance_key: str) -> str:
    command = _format_command(place, instance_key, disabled=True)
    return (
        f"it is offline only in Nacos, so Rollbook still sends it traffic; enable it in Nacos, or "
        f"run {command}"
    )


def _is_bridge_copy(instance: NacosInstance) -> bool:
    fields = select_fields(instance, "ip", "port", "instance_id")
    marked = Instance(key=InstanceKey(""), metadata=_get_metadata(instance), **fields)
    return find_bridge_origin(marked) is not None


def _get_metadata(instance: NacosInstance) -> dict[str, str]:
    return {name: value for name, value in (instance.metadata or {}).items() if value is not None}


def _make_instance(place: dict[str, Any], instance: NacosInstance, cluster: NacosCluster) -> ExternalInstance:
    is_set_by_hand = cluster.health_checker.type.lower() == "none"
    return ExternalInstance(
        **place,
        ip=instance.ip,
        port=instance.port,
        cluster=instance.cluster_name,
        weight=instance.weight,
        enabled=instance.enabled,
        alive=False if is_set_by_hand and not instance.healthy else None,
        # The bridge would take an instance with these keys for a copy.
        metadata={name: value for name, value in _get_metadata(instance).items() if name not in MARK_KEYS},
    )


def _make_check(cluster: NacosCluster) -> CheckSpec | None:
    """Convert a health check. Both sides default to a TCP check of the instance's port."""
    checker, port = cluster.health_checker, None if cluster.checks_instance_port else cluster.check_port
    match checker.type.lower():
        case "tcp":
            return None if port is None else CheckSpec(port=port)
        case "none":
            return CheckSpec(type="none")
        case "http" if not checker.headers:
            return CheckSpec(type="http", path=f"/{checker.path.removeprefix('/')}", port=port)
    raise bad_value("health check", checker.type, "TCP, NONE, or HTTP without custom headers")


def _fill_in(known: dict[str, Any], wanted: dict[str, Any]) -> dict[str, Any]:
    """Add the fields that a spec lacks. A health check is a single value, so it is never merged."""
    merged = wanted | known
    for name, value in wanted.items():
        if isinstance(value, dict) and name in known and name != "check":
            merged[name] = _fill_in(known[name], value)
    return merged


def _find_instance_differences(record: ExternalInstance, present: ExternalInstance) -> list[str]:
    fields = [f for f in ("weight", "enabled") if getattr(record, f) != getattr(present, f)]
    if (record.alive is False) != (present.alive is False):  # no health check would correct this
        fields.append("alive")
    return fields + _find_differences(make_spec(record).get("metadata", {}), present.metadata, "metadata.")


def _find_differences(wanted: dict[str, Any], known: dict[str, Any], prefix: str = "") -> list[str]:
    found = []
    for name, value in wanted.items():
        if isinstance(value, dict):
            found += _find_differences(value, known.get(name, {}), f"{prefix}{name}.")
        elif value != known.get(name):
            found.append(prefix + name)
    return found


def _name(key: ServiceKey) -> str:
    return f"{key.group}@@{key.name}"


def _format_address(ip: str, port: int) -> str:
    return f"{format_url_host(ip)}:{port}"
