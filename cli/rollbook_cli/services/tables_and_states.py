"""Formats tables of instances, and chooses the words for the state of an instance or a service."""

from collections.abc import Sequence

from rollbook.model import Instance, ServiceCount, ServiceList
from rollbook_cli.output.formats import TABLE, WIDE, format_time
from rollbook_common.api.outages import Outage
from rollbook_common.program.tables import format_table


def format_instances(service_list: ServiceList, output: str = TABLE, *, is_filtered: bool = False) -> str:
    if not service_list.instances:
        return f"Service {service_list.service} has no {'matching ' if is_filtered else ''}instances"
    return format_table(make_instance_rows(service_list.instances, output))


def make_instance_rows(instances: Sequence[Instance], output: str) -> list[tuple[str, ...]]:
    """Return the header row, followed by one row per instance."""
    is_wide = output == WIDE
    more = ("KIND", "POD (UID)", "METADATA") if is_wide else ()
    rows: list[tuple[str, ...]] = [("ADDRESS", "STATE", "WEIGHT", "CLUSTER", "ID", *more)]
    for i in sorted(instances, key=lambda i: i.key):
        state = format_instance_state(i)
        row: tuple[str, ...] = (i.url_host, state, f"{i.weight:g}", i.cluster, i.instance_id)
        if is_wide:
            kind = "ephemeral" if i.ephemeral else "persistent"
            metadata = ",".join(f"{key}={value}" for key, value in sorted(i.metadata.items()))
            row = (*row, kind, i.owner, metadata)
        rows.append(row)
    return rows


def format_instance_state(instance: Instance) -> str:
    """Return the label for an instance's state, using the same wording as the console."""
    if not instance.healthy:
        return "unhealthy"
    if not instance.enabled:
        return "offline"
    return "healthy (unconfirmed)" if instance.unconfirmed else "healthy"


def format_service_state(count: ServiceCount) -> str:
    """Summarize a service's instances. As in the console, an offline instance can also be healthy."""
    if count.offline == count.instances:
        return "offline" if count.instances else "no instances"
    state = "healthy" if count.healthy else "unhealthy"
    if 0 < count.healthy < count.instances:
        state = f"{count.healthy} of {count.instances} healthy"
    if count.offline:
        state += f", {count.offline} offline"
    return f"{state}, cannot serve calls" if count.cannot_serve else state


def describe_outage(outage: Outage) -> str:
    return f"down since {format_time(outage.since)} UTC: {outage.because}"
