"""Compares everything in Nacos with Rollbook. Anything that only Rollbook has is irrelevant."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any, Final

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model import Instance
from rollbook.model.identifiers import DEFAULT_NAMESPACE, InstanceKey, format_url_host
from rollbook_cli.api_client import RefusedError
from rollbook_cli.configs.content import fetch_formal_text
from rollbook_cli.manifests.registry_requests import fetch_records, map_in_parallel
from rollbook_cli.manifests.schema import (
    CheckSpec,
    ClusterSpec,
    ExternalInstance,
    Namespace,
    ServicePolicy,
    make_spec,
    record_id,
)
from rollbook_cli.manifests.validation import check_record
from rollbook_cli.migration.clients import NacosClients
from rollbook_cli.migration.nacos_reader import NacosReader
from rollbook_cli.migration.report import UNCHECKED, Report
from rollbook_cli.output.formats import select_fields
from rollbook_common.api.responses import UserList
from rollbook_common.nacos_client.copy_marks import MARK_KEYS, find_bridge_origin

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from rollbook.model.configs import ConfigKey
    from rollbook.model.identifiers import ServiceKey
    from rollbook_cli.api_client import ApiClient
    from rollbook_cli.manifests.schema import Record
    from rollbook_cli.migration.nacos_reader import NacosCluster, NacosInstance, NacosService, NacosSettings

_ENCRYPTED_PREFIX: Final = "cipher-"
_DUBBO_MAPPING_GROUP: Final = "mapping"


async def compare_with_nacos(
    api: ApiClient, settings: NacosSettings, local_names: Mapping[str, str], ignored_users: Collection[str]
) -> Report:
    """Return the findings. ``local_names`` maps Nacos namespaces to Rollbook namespaces with other IDs."""
    report = Report()
    async with contextlib.AsyncExitStack() as stack:
        nacos = await stack.enter_async_context(NacosReader(settings))
        addresses = [await stack.enter_async_context(each) for each in NacosReader.for_each_address(settings)]
        comparison = _Comparison(api, nacos, report)
        with report.checking("", "everything"):
            await comparison.run(addresses, local_names)
            with report.checking("", "users"):
                await comparison.compare_users(ignored_users)
    return report


class _Comparison:
    def __init__(self, api: ApiClient, nacos: NacosReader, report: Report) -> None:
        self._api, self._nacos, self._report = api, nacos, report
        self._clients = NacosClients(report)
        self._present: dict[str, Record] = {}

    async def run(self, addresses: list[NacosReader], local_names: Mapping[str, str]) -> None:
        report, clients = self._report, self._clients
        declared = await self._nacos.read_namespaces()
        for kind in (Namespace, ServicePolicy, ExternalInstance):
            self._present |= {record_id(r.record): r.record for r in await fetch_records(self._api, kind)}
        await clients.read(self._nacos, addresses)
        # Clients can use a namespace that has never been created.
        used = {
            DEFAULT_NAMESPACE,
            *declared,
            *(key.namespace for key in clients.registered | clients.subscribers),
        }
        used |= {name for name in local_names.keys() - used if await self._nacos.list_configs(name)}
        for name in local_names.keys() - used:
            detail = f"Nacos has no namespace with this ID; --namespaces accepts {', '.join(sorted(used))}"
            report.add(name, "namespace", name, UNCHECKED, detail=detail)
        for key, subscribers in clients.subscribers.items():
            report.add(key.namespace, "service", _name(key), "subscribers", addresses=subscribers)
        for name in sorted(used):
            local = report.namespaces[name] = local_names.get(name, name)
            record = Namespace(name=local)
            if name in declared and local != DEFAULT_NAMESPACE and record_id(record) not in self._present:
                record = Namespace(
                    name=local, title=declared[name].title, description=declared[name].description
                )
                self._compare_record(record, name, "namespace", local)
            with report.checking(name, "services"):
                # The listing comes from one node, which may lag behind the node that a client uses.
                registered = (key for key in clients.registered if key.namespace == name)
                services = {*await self._nacos.list_services(name), *registered}
                await map_in_parallel(self._compare_service, [*services], label="Comparing services")
            with report.checking(name, "configs"):
                md5s = {
                    (c.group, c.data_id): c.md5 for c in await self._api.list_configs({"namespace": local})
                }
                keys = [*await self._nacos.list_configs(name)]
                await map_in_parallel(
                    functools.partial(self._compare_config, md5s), keys, label="Comparing configurations"
                )

    async def compare_users(self, ignored: Collection[str]) -> None:
        missing = {*await self._nacos.read_users()}.difference(ignored)
        detail = "create it with `rollbook user set`, or name it in --ignore-users"
        try:
            if missing:
                missing -= {
                    u.username for u in (await self._api.fetch_json("/users", UserList, scoped=False)).users
                }
        except RefusedError as error:
            if error.code != "conflict":
                raise
            detail = "logins are disabled in Rollbook; enable them, or name the user in --ignore-users"
        for name in missing:
            self._report.add("", "user", name, "missing", detail=detail)

    async def _compare_service(self, key: ServiceKey) -> None:
        report, name = self._report, _name(key)
        place = {"namespace": report.namespaces[key.namespace], "group": key.group, "service": key.name}
        with report.checking(key.namespace, "service", name):
            service = await self._nacos.read_service(key)
            native, persistent = {*self._clients.registered.get(key, ())}, set()
            for cluster_name, cluster in service.clusters.items():
                for instance in await self._nacos.read_instances(key, cluster_name):
                    address = instance.ip, instance.port
                    if not instance.ephemeral:
                        persistent.add(address)
                        record = _make_instance(place, instance, cluster)
                        self._compare_record(record, key.namespace, "persistent-instance", name)
                    elif not _is_bridge_copy(instance):
                        native.add(address)
            if addresses := [_format_address(*address) for address in native - persistent]:
                report.add(key.namespace, "service", name, "instances", addresses=addresses)
            self._compare_settings(key, place, service)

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

    def _compare_record(self, record: Record, namespace: str, kind: str, name: str) -> None:
        """Report a record that Rollbook lacks in whole or in part. Manifests never replace a value."""
        addresses = [_format_address(record.ip, record.port)] if isinstance(record, ExternalInstance) else []
        add = functools.partial(self._report.add, namespace, kind, name, addresses=addresses)
        present = self._present.get(record_id(record))
        if isinstance(present, ExternalInstance):
            fields = [f for f in ("weight", "enabled") if getattr(record, f) != getattr(present, f)]
            fields += _find_differences(make_spec(record).get("metadata", {}), present.metadata, "metadata.")
            if fields:
                add("different", detail=f"differs in {', '.join(fields)}")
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
            check_record(record)
        except Problem as problem:
            add("unsupported", detail=problem.detail)
        else:
            add("missing")
            self._report.records.setdefault(record_id(record), record)

    async def _compare_config(self, md5s: Mapping[tuple[str, str], str], key: ConfigKey) -> None:
        name = f"{key.group}/{key.data_id}"
        add = functools.partial(self._report.add, key.namespace, "config", name)
        if listeners := await self._clients.read_listeners(key):
            add("listeners", addresses=listeners)
        if (md5 := md5s.get((key.group, key.data_id))) is None:
            add("missing")
            return
        with self._report.checking(key.namespace, "config", name):
            config = await self._nacos.read_config(key)
            if config.encrypted_data_key or key.data_id.startswith(_ENCRYPTED_PREFIX):
                detail = (
                    "cannot compare encrypted content; verify it in Rollbook, remove the bridge, "
                    "and then delete the configuration in Nacos"
                )
                add(UNCHECKED, detail=detail)
            elif config.md5 != md5 and not await self._is_merged_mapping(key, config.content):
                add("different")

    async def _is_merged_mapping(self, key: ConfigKey, content: str) -> bool:
        """Return whether Rollbook has every application of a Dubbo mapping, in whatever order."""
        if key.group != _DUBBO_MAPPING_GROUP:
            return False
        scope = {"namespace": self._report.namespaces[key.namespace], "group": key.group}
        local = (await fetch_formal_text(self._api, key.data_id, **scope)).text.decode(errors="replace")
        return {*map(str.strip, content.split(","))} <= {*map(str.strip, local.split(","))}


def _is_bridge_copy(instance: NacosInstance) -> bool:
    marks = select_fields(instance, "ip", "port", "instance_id", "metadata")
    return find_bridge_origin(Instance(key=InstanceKey(""), **marks)) is not None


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
        metadata={name: value for name, value in instance.metadata.items() if name not in MARK_KEYS},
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
