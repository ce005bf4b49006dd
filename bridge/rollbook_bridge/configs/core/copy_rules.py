"""Decides what to write for one configuration, given its state on both sides.

The bridge stores nothing, so ownership is recorded in the configurations themselves. An imported copy has a
source, which also makes it read-only. Nacos has no such field, so an exported copy carries a tag, which Nacos
keeps when someone edits the content. Content that the bridge did not write is replaced only if it can still
be restored from Rollbook's history. Any other difference is a conflict, and both sides are left as they are.

Dubbo providers write configurations on whichever side they run. Those must stay writable everywhere, so they
never receive a source and are never overwritten or deleted.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_details import MAX_SEARCH_TAG_LENGTH, MAX_TAGS
from rollbook.model.configs import (
    BRIDGE_SOURCE_PREFIX,
    CONFIG_TYPES,
    DEFAULT_CONFIG_TYPE,
    compute_md5,
    make_config_key,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model.config_responses import ConfigInfo
    from rollbook.model.configs import ConfigKey

IMPORT: Final = "import"
EXPORT: Final = "export"
HANDOVER: Final = "handover"
"""The reason of a step that reverses the ownership of a configuration."""
MAPPING_GROUP: Final = "mapping"

MAX_NACOS_DESCRIPTION: Final = 128

_APPLICATION_NAMES: Final = re.compile(r"\s*+[\w.-]*+\s*+(?:,\s*+[\w.-]*+\s*+)*+")
_DUBBO_DEFINITION: Final = re.compile(r"[^:]+:[^:]*:[^:]*:(?:provider|consumer)(?::.*)?")
"""Matches the data ID of a service definition, which is INTERFACE:VERSION:GROUP:SIDE:APPLICATION."""
_DUBBO_REVISION: Final = re.compile(r"[0-9a-f]{32}")
"""Matches the group of an application's metadata, which is a hash of that metadata."""


class Version(NamedTuple):
    """A configuration on one side. ``description`` and ``tags`` are ``None`` if the side cannot tell."""

    content: bytes
    md5: str
    type: str = DEFAULT_CONFIG_TYPE
    encrypted_data_key: str = ""
    description: str | None = None
    tags: tuple[str, ...] | None = None
    app: str | None = None
    source: str = ""
    number: int = 0

    def __repr__(self) -> str:
        return f"Version({self.md5})"  # the content may contain secrets


class Policy(NamedTuple):
    """The settings for one namespace. ``direction`` is empty if only Dubbo's mappings are merged."""

    direction: str
    service_directions: frozenset[str]
    name: str
    remote_name: str

    @property
    def source(self) -> str:
        return BRIDGE_SOURCE_PREFIX + self.remote_name

    @property
    def tag(self) -> str:
        return f"rollbook:{self.name}"[:MAX_SEARCH_TAG_LENGTH]

    @property
    def mapping_directions(self) -> frozenset[str]:
        """Without ``--configs``, a one-way bridge does not write to the side that it reads from."""
        return frozenset((IMPORT, EXPORT)) if self.direction else self.service_directions


class Step(NamedTuple):
    """A write, or with the action ``skip``, the reason why there is none.

    The other actions are ``create``, ``overwrite``, ``update`` (metadata only), ``delete``, ``merge``,
    ``adopt`` (make an identical configuration read-only), and ``detach`` (make a copy writable).
    """

    direction: str
    action: str
    version: Version | None = None
    detail: str = ""
    reason: str = ""

    @property
    def writes_remote(self) -> bool:
        return self.direction == EXPORT and self.action != "detach"


def plan_config(
    key: ConfigKey,
    local: Version | None,
    remote: Version | None,
    history: Sequence[ConfigInfo],
    policy: Policy,
) -> list[Step]:
    """Return the steps for one configuration. ``history`` lists its versions in Rollbook, newest first."""
    if remote is not None and remote.type not in CONFIG_TYPES:
        remote = remote._replace(type=DEFAULT_CONFIG_TYPE)
    steps = _plan_dubbo(key, local, remote, policy)
    if steps is None:
        plan = {IMPORT: _plan_import, EXPORT: _plan_export}.get(policy.direction)
        step = plan(local, remote, history, policy) if plan else None
        steps = [step] if step else []
    return [_validate(key, step) for step in steps]


def _plan_dubbo(
    key: ConfigKey, local: Version | None, remote: Version | None, policy: Policy
) -> list[Step] | None:
    """Plan a configuration that Dubbo providers write, or return ``None`` if this is not one."""
    sides = ((IMPORT, remote, local), (EXPORT, local, remote))
    present = [version for version in (local, remote) if version]
    if key.group == MAPPING_GROUP and all(_APPLICATION_NAMES.fullmatch(_decode(v)) for v in present):
        return [
            Step(direction, "merge", _add_names(copy or original, _split_names(copy) + missing), detail)
            for direction, original, copy in sides
            if original and direction in policy.mapping_directions
            if (missing := sorted({*_split_names(original)} - {*_split_names(copy)}))
            if (detail := "adds " + ", ".join(missing))
        ]
    if _DUBBO_DEFINITION.fullmatch(key.data_id):
        directions = {policy.direction}
    elif _DUBBO_REVISION.fullmatch(key.group) and all(b'"services"' in v.content for v in present):
        # Consumers need this metadata to call the instances, so it also travels with them.
        directions = {policy.direction, *policy.service_directions}
    else:
        return None
    return [
        Step(direction, "create", original._replace(source=""), "Dubbo metadata, which stays writable")
        for direction, original, copy in sides
        if original and not copy and direction in directions
    ]


def _decode(version: Version) -> str:
    return version.content.decode(errors="replace")


def _split_names(mapping: Version | None) -> list[str]:
    return [name for name in map(str.strip, _decode(mapping).split(",")) if name] if mapping else []


def _add_names(mapping: Version, names: list[str]) -> Version:
    content = ",".join(names).encode()
    return mapping._replace(content=content, md5=compute_md5(content), source="")


def _plan_import(
    local: Version | None, remote: Version | None, history: Sequence[ConfigInfo], policy: Policy
) -> Step | None:
    is_copy = local is not None and local.source == policy.source
    if remote is None:
        return Step(IMPORT, "delete", detail="the original was deleted") if is_copy else None
    wanted = _make_imported(remote, local, policy)
    if local is None:
        return Step(IMPORT, "create", wanted)
    if is_copy:
        action = "update" if local.md5 == remote.md5 else "overwrite"
        return None if wanted == local else Step(IMPORT, action, wanted)
    if local.md5 == remote.md5:
        was_bridged = policy.tag in (remote.tags or ()) or any(v.source == policy.source for v in history)
        reason = HANDOVER if was_bridged else ""
        step = Step(IMPORT, "adopt", wanted, "is identical and becomes read-only", reason)
        return None if local.source else step
    detail = "Rollbook already has different content; to import the remote content, delete the local one"
    if local.source:
        detail = f"Rollbook already has different content, which is managed by {local.source}"
    return Step(IMPORT, "skip", detail=detail, reason="conflict")


def _make_imported(remote: Version, local: Version | None, policy: Policy) -> Version:
    local = local or Version(b"", "")
    description = local.description if remote.description is None else remote.description
    tags = local.tags
    if remote.tags is not None:
        tags = tuple(tag for tag in remote.tags if tag != policy.tag and len(tag) <= MAX_SEARCH_TAG_LENGTH)[
            :MAX_TAGS
        ]
    if policy.tag in (remote.tags or ()):
        # This was an exported copy. Keep the metadata that did not fit into it.
        exported = _make_exported(local, policy)
        description = local.description if description == exported.description else description
        tags = local.tags if {*(remote.tags or ())} == {*(exported.tags or ())} else tags
    app = local.app if remote.app is None else remote.app
    return remote._replace(
        description=description, tags=tags, app=app, source=policy.source, number=local.number
    )


def _plan_export(
    local: Version | None, remote: Version | None, history: Sequence[ConfigInfo], policy: Policy
) -> Step | None:
    is_copy = remote is not None and policy.tag in (remote.tags or ())
    is_restorable = remote is not None and any(old.md5 == remote.md5 for old in history)
    if local is None:
        return _plan_remote_deletion(history, policy, is_copy=is_copy, is_restorable=is_restorable)
    if local.source == policy.source:
        # The remote side was the source until now, so its latest change is taken over first.
        last = _make_imported(remote, local, policy) if remote else local
        return Step(
            EXPORT, "detach", last._replace(source=""), "the imported copy becomes writable", HANDOVER
        )
    wanted = _make_exported(local, policy)
    if remote is None:
        return Step(EXPORT, "create", wanted)
    if remote.md5 == local.md5:
        return Step(EXPORT, "update", wanted) if _lacks_metadata(remote, wanted, policy) else None
    if is_restorable or is_copy:
        edit = "replaces an edit of the copy, which remains in the remote side's history"
        return Step(EXPORT, "overwrite", wanted, "" if is_restorable else edit)
    detail = (
        "the remote side already has different content; to export the local content, delete the remote one"
    )
    return Step(EXPORT, "skip", detail=detail, reason="conflict")


def _plan_remote_deletion(
    history: Sequence[ConfigInfo], policy: Policy, *, is_copy: bool, is_restorable: bool
) -> Step | None:
    # After a reversal, the former original counts as a copy, although it has no tag yet.
    was_detached = len(history) > 1 and not history[1].source.startswith(BRIDGE_SOURCE_PREFIX)
    if not is_copy and not (
        is_restorable and was_detached and any(v.source == policy.source for v in history)
    ):
        return None
    # A registry that has lost its data has no record of a deletion.
    if history:
        return Step(EXPORT, "delete", detail="the original was deleted")
    detail = "the copy is kept, because Rollbook has no record that the original was deleted"
    return Step(EXPORT, "skip", detail=detail, reason="source_missing")


def _make_exported(local: Version, policy: Policy) -> Version:
    tags = [tag for tag in local.tags or () if tag != policy.tag][: MAX_TAGS - 1]
    description = (local.description or "")[:MAX_NACOS_DESCRIPTION]
    return local._replace(description=description, tags=(*tags, policy.tag))


def _lacks_metadata(remote: Version, wanted: Version, policy: Policy) -> bool:
    """Compare the metadata. Servers treat an empty value or the default type as omitted, so those match."""
    tags = {*(wanted.tags or ())}
    return (
        wanted.type not in {remote.type, DEFAULT_CONFIG_TYPE, "unset"}
        or wanted.encrypted_data_key not in {remote.encrypted_data_key, ""}
        or (remote.description is not None and wanted.description not in {remote.description, ""})
        or (remote.tags is not None and tags != {*remote.tags, policy.tag})
    )


def _validate(key: ConfigKey, step: Step) -> Step:
    """Skip what Rollbook would reject, so that a dry run shows it too."""
    try:
        if step.version is not None:
            make_config_key(key.data_id, group=key.group)
            check_config_content(step.version.content)
    except Problem as problem:
        return Step(step.direction, "skip", detail=problem.detail, reason="rejected")
    return step
