"""Describes a service's private instances for the console and the CLI."""

from itertools import islice
from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.private_instances import PrivateInstanceReport, PrivateListing
from rollbook_registry.discovery.registry import Registry

MAX_LISTED: Final = 200


def describe_private_instances(registry: Registry, key: ServiceKey) -> PrivateInstanceReport:
    service = registry.catalog.get_service(key)
    if service is None or service.private is None:
        return PrivateInstanceReport()
    listed = sorted(islice(service.private, MAX_LISTED), key=lambda each: each.instance.key)
    return PrivateInstanceReport(
        instances=[
            PrivateListing(
                instance=each.instance, private_to=each.machine.addresses, source=each.machine.source
            )
            for each in listed
        ],
        total=service.private.count,
        may_lack_network=registry.outages.may_lack_network(key),
    )
