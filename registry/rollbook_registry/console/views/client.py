"""Builds the client page from each replica's report on the clients at an IP address."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rollbook.model import Instance
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.config_delivery import DELIVERED
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.listener_reports import ConfigClientState
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.discovery.subscriptions.subscriber_reports import ClientSubscription
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.replication.client_reports import ClientReport


class ClientConfigRow(NamedTuple):
    config: ConfigKey
    client: ConfigClientState
    state: str

    @property
    def is_current(self) -> bool:
        return self.state == DELIVERED


class ClientInstance(NamedTuple):
    service: ServiceKey
    instance: Instance


class ClientView(NamedTuple):
    """The data for the client page. ``silent_replicas`` lists the replicas that did not respond."""

    ip: str
    names: list[str]
    instances: list[ClientInstance]
    configs: list[ClientConfigRow]
    subscriptions: list[ClientSubscription]
    silent_replicas: list[int]

    @property
    def current_configs(self) -> int:
        return sum(row.is_current for row in self.configs if row.client.md5)

    @property
    def expected_configs(self) -> int:
        """The number of configurations that the client should receive, without those that do not exist."""
        return self.current_configs + sum(not row.is_current for row in self.configs)


def build_client_view(
    catalog: Catalog,
    configs: ConfigCatalog,
    ip: str,
    reports: Mapping[int, ClientReport | None],
    *,
    can_read: Callable[[ConfigKey], bool],
    can_read_service: ServiceFilter = any_service,
) -> ClientView:
    """Merge the replicas' reports and add the instances registered at the address.

    Args:
        reports: The reports by replica ordinal, with ``None`` for a replica that did not respond.
        can_read: Returns whether the viewer can read a configuration. Unreadable ones are omitted.
    """
    answered = [report for report in reports.values() if report is not None]
    rows = []
    for listened in (one for report in answered for one in report.configs if can_read(one.config)):
        record = configs.find_record(VersionKey(listened.config, listened.client.gray))
        md5 = record.md5 if record is not None else ""
        rows.append(ClientConfigRow(listened.config, listened.client, listened.client.find_state(md5)))
    subscriptions = [s for report in answered for s in report.services if can_read_service(s.service)]
    names = {row.client.name for row in rows} | {s.progress.name for s in subscriptions}
    groups = map(catalog.groups.get, catalog.groups.groups_at_address(ip))
    instances = [
        ClientInstance(one.service, one.instance)
        for group in groups
        if group is not None
        for one in group.listed
        if one.instance.ip == ip and can_read_service(one.service)
    ]
    return ClientView(
        ip=ip,
        names=sorted(names - {""}),
        instances=sorted(instances, key=lambda found: (found.service, found.instance.key)),
        configs=sorted(rows, key=lambda row: (row.is_current, row.config)),
        subscriptions=sorted(subscriptions, key=lambda s: (s.progress.has_current_list, s.service)),
        silent_replicas=sorted(ordinal for ordinal, report in reports.items() if report is None),
    )
