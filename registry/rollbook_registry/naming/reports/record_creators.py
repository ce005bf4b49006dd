"""Determines who created a durable record.

Records name their creator in ``made_by``, such as ``administrator:ops/admin`` or ``anonymous:10.0.0.7``. The
registry uses this to keep Nacos clients from changing records that an administrator or the operator created.
"""

from typing import Final

import structlog

from rollbook.model.records import (
    NACOS_OVERRIDE_REASON,
    RESOURCE_METADATA_KEY,
    Override,
    PersistentInstance,
    ServiceSettings,
)
from rollbook.phrases import Phrase
from rollbook_registry.naming.model.record_kinds import Namespace
from rollbook_registry.naming.state.durable_records import DurableRecords

log = structlog.get_logger("rollbook.registry")

ANONYMOUS_CREATOR: Final = "anonymous"
ADMINISTRATOR_CREATOR: Final = "administrator"
OPERATOR_CREATOR: Final = "operator"
POD_CREATOR: Final = "pod"

_CREATOR_DESCRIPTIONS: Final = {
    ANONYMOUS_CREATOR: Phrase("a Nacos client"),
    POD_CREATOR: Phrase("a pod"),
    ADMINISTRATOR_CREATOR: Phrase("an administrator"),
    OPERATOR_CREATOR: Phrase("an administrator"),  # a person who ran the CLI in the operator's pod
}

type CreatedRecord = PersistentInstance | ServiceSettings | Namespace


def is_administrator_record(record: CreatedRecord) -> bool:
    """Return whether an administrator or the operator, rather than a Nacos client, created the record.

    A stored record does not always name its creator. Such a record is attributed to an administrator if it
    contains something that no Nacos client has ever stored without a creator: the operator's marker, a health
    check, load balancing settings, quotas, or service settings without ``ephemeral``. Any other record may
    have come from a Nacos client, so Nacos clients can still change it.
    """
    if record.made_by:
        return record.made_by.partition(":")[0] in {ADMINISTRATOR_CREATOR, OPERATOR_CREATOR}
    match record:
        case PersistentInstance():
            return record.check is not None or RESOURCE_METADATA_KEY in record.entry.metadata
        case ServiceSettings():
            native = record.check is not None or record.balancing is not None or record.ephemeral is None
            return native or RESOURCE_METADATA_KEY in record.metadata
        case Namespace():
            return record.max_services is not None or record.max_instances is not None


def override_creator_role(override: Override) -> str:
    """Return the author's role. If the author is unknown, infer the role from the API that was used."""
    if override.made_by:
        return override.made_by.partition(":")[0]
    return ANONYMOUS_CREATOR if override.reason == NACOS_OVERRIDE_REASON else ADMINISTRATOR_CREATOR


def has_weight_or_metadata(override: Override) -> bool:
    return override.weight is not None or bool(override.metadata)


def has_administrator_values(override: Override) -> bool:
    """Return whether an administrator has set a weight or metadata through the native API.

    Nacos instance updates are excluded, because applications expect to be able to replace them.
    """
    return (
        has_weight_or_metadata(override)
        and override_creator_role(override) in {ADMINISTRATOR_CREATOR, OPERATOR_CREATOR}
        and override.reason != NACOS_OVERRIDE_REASON
    )


def describe_override_creator(override: Override, *, with_name: bool = False) -> str | Phrase:
    """Describe the author. Anonymous readers can see the kind of author, but not the name."""
    role, author = override_creator_role(override), override.made_by
    if with_name and author and role != ANONYMOUS_CREATOR:
        return author.partition(":")[2]
    return _CREATOR_DESCRIPTIONS.get(role, f"a {role}")


def anonymous_creator_address(record: CreatedRecord) -> str:
    """Return the creator's IP address if the creator was an anonymous client, or an empty string."""
    role, _, name = record.made_by.partition(":")
    return name if role == ANONYMOUS_CREATOR else ""


async def warn_of_unowned_records(durable_records: DurableRecords) -> None:
    """Warn about records that Nacos clients can change because they do not name their creator."""
    records: list[CreatedRecord] = [
        *durable_records.persistent_instances.values(),
        *durable_records.service_settings.values(),
        *durable_records.namespaces.values(),
    ]
    unowned = sum(not (record.made_by or is_administrator_record(record)) for record in records)
    if unowned:
        log.warning(
            "records_without_maker",
            records=unowned,
            effect="anonymous Nacos clients can change these records because their creator is unknown",
            remedy="write your records again with an administrator token, or set --nacos-auth true",
        )
