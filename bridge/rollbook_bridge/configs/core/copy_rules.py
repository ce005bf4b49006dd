"""Decides what to write for one configuration, given its state on both sides.

The bridge stores nothing, so ownership is recorded in the configurations themselves. An imported copy has a
source, which also makes it read-only. Nacos has no such field, so the bridge names itself as the author of an
exported copy, and adds a tag if there is room for one. Content that the bridge did not write is replaced only
by a later version, and only if it can be restored from Rollbook's history. Any other difference, such as a
hotfix to an exported copy, is a conflict, and both sides are left as they are.

Dubbo providers write configurations on whichever side they run. Those must stay writable everywhere, so they
never receive a source and are never overwritten or deleted.
"""

import itertools
import re
from collections.abc import Sequence
from typing import Final

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_details import MAX_SEARCH_TAG_LENGTH, MAX_TAGS
from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import CONFIG_TYPES, DEFAULT_CONFIG_TYPE, ConfigKey, compute_md5, make_config_key
from rollbook_bridge.configs.core.copy_deletion import plan_local_deletion, plan_remote_deletion
from rollbook_bridge.configs.core.versions_and_steps import (
    CLOCK_MARGIN,
    EXPORT,
    IMPORT,
    Policy,
    Step,
    Version,
    is_exported,
    is_replaceable,
)
from rollbook_common.nacos.messages import UNSET_CONFIG_TYPES
from rollbook_common.nacos.split_weights import DUBBO_REVISION_PATTERN

HANDOVER: Final = "handover"
"""The ``reason`` for a step that transfers ownership of a configuration to the other side."""
NOT_CONVERGING: Final = "not_converging"
"""The reason for a skip when writing does not make both sides equal."""
MAPPING_GROUP: Final = "mapping"

MAX_NACOS_DESCRIPTION: Final = 128

_APPLICATION_NAMES: Final = re.compile(r"\s*+[\w.-]*+\s*+(?:,\s*+[\w.-]*+\s*+)*+")
_DUBBO_DEFINITION: Final = re.compile(r"[^:]+:[^:]*:[^:]*:(?:provider|consumer)(?::.*)?")
"""Matches the data ID of a service definition, which is INTERFACE:VERSION:GROUP:SIDE:APPLICATION."""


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
    return [_validate(key, _sign(step, policy)) for step in steps]


def _sign(step: Step, policy: Policy) -> Step:
    if step.writes_remote and step.version:
        return step._replace(version=step.version._replace(author=policy.tag))
    return step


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
    elif DUBBO_REVISION_PATTERN.fullmatch(key.group) and all(b'"services"' in v.content for v in present):
        # Consumers need this metadata to call the instances, so copy it wherever instances are copied.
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
    if remote is None:
        return plan_local_deletion(local, policy) if local else None
    is_copy = local is not None and local.source == policy.source
    wanted = _make_imported(remote, local, policy)
    if local is None:
        return Step(IMPORT, "create", wanted)
    if is_copy:
        action = "update" if local.md5 == remote.md5 else "overwrite"
        return None if wanted == local else Step(IMPORT, action, wanted)
    if local.md5 in {remote.md5, remote.plaintext_md5}:
        was_bridged = is_exported(remote, policy) or any(v.source == policy.source for v in history)
        reason = HANDOVER if was_bridged else ""
        step = Step(IMPORT, "adopt", wanted, "is identical and becomes read-only", reason)
        return None if local.source else step
    detail = "Rollbook already has different content; to import the remote content, delete the local one"
    if local.source:
        detail = f"Rollbook already has different content, which is managed by {local.source}"
    return Step(IMPORT, "skip", detail=detail, reason="conflict")


def _make_imported(remote: Version, local: Version | None, policy: Policy) -> Version:
    local = local or Version(b"", "")
    description, tags = remote.description, local.tags
    if remote.tags is not None:
        tags = tuple(tag for tag in remote.tags if tag != policy.tag and len(tag) <= MAX_SEARCH_TAG_LENGTH)
    if is_exported(remote, policy) and description == (local.description or "")[:MAX_NACOS_DESCRIPTION]:
        description = local.description  # Keep the part that did not fit into the copy.
    return local._replace(
        content=remote.content,
        md5=remote.md5,
        type=remote.type,
        encrypted_data_key=remote.encrypted_data_key,
        description=local.description if description is None else description,
        tags=tags and tags[:MAX_TAGS],
        app=local.app if remote.app is None else remote.app,
        source=policy.source,
    )


def _plan_export(
    local: Version | None, remote: Version | None, history: Sequence[ConfigInfo], policy: Policy
) -> Step | None:
    if local is None:
        return plan_remote_deletion(remote, history, policy) if remote else None
    if local.source == policy.source:
        # The remote side was the source until now, so import its latest change while detaching.
        last = _make_imported(remote, local, policy) if remote else local
        return Step(
            EXPORT, "detach", last._replace(source=""), "the imported copy becomes writable", HANDOVER
        )
    wanted = _make_exported(local, remote or Version(b"", ""), history, policy)
    if remote is None:
        return Step(EXPORT, "create", wanted)
    if local.md5 in {remote.md5, remote.plaintext_md5} and _lacks_metadata(remote, wanted, policy):
        return Step(EXPORT, "update", wanted)
    if local.md5 == remote.md5:
        return _find_attribute_conflict(local, remote, history, policy)
    return _refuse_overwrite(local, remote, history, policy) or Step(EXPORT, "overwrite", wanted)


def _find_attribute_conflict(
    local: Version, remote: Version, history: Sequence[ConfigInfo], policy: Policy
) -> Step | None:
    names = " and ".join(
        name
        for name in ("type", "description")
        if _get_attribute(local, name) and _is_edited(name, local, remote, history, policy)
    )
    if not names:
        return None
    detail = (
        f"the {names} changed on the remote side, through an edit or a publish that omitted attributes; "
        f"content is still exported, but you must set the same {names} on both sides"
    )
    return Step(EXPORT, "skip", detail=detail, reason="conflict")


def _get_attribute(version: Version | ConfigInfo, name: str) -> str:
    """Return the type or the description as Nacos would store it, or an empty string if it is not set."""
    if name == "type":
        return "" if version.type in UNSET_CONFIG_TYPES else version.type
    return (version.description or "")[:MAX_NACOS_DESCRIPTION]


def _is_edited(
    name: str, local: Version, remote: Version, history: Sequence[ConfigInfo], policy: Policy
) -> bool:
    """Return whether the remote type or description differs because it was edited, not because it is stale.

    The author of the remote version does not settle this, because the bridge preserves an edited value when
    it exports new content. A value is stale only if Rollbook's history has a version with both that value and
    the remote content.
    """
    value = _get_attribute(remote, name)
    if not remote.md5 or getattr(remote, name) is None or value == _get_attribute(local, name):
        return False
    if not value and not _may_have_been_cleared(remote, history, policy):
        return False
    hashes = {remote.md5, remote.plaintext_md5 or remote.md5}
    if not any(old.md5 in hashes for old in history):
        # The exported version has been pruned from the history.
        return bool(value) and all(_get_attribute(old, name) != value for old in history)
    for newer, old in itertools.pairwise(history):
        if old.md5 in hashes and _get_attribute(old, name) == value:
            # Someone may have restored this value after Rollbook replaced it.
            return remote.author != policy.tag and remote.changed_at > newer.changed_at + CLOCK_MARGIN
    return True


def _may_have_been_cleared(remote: Version, history: Sequence[ConfigInfo], policy: Policy) -> bool:
    """Return whether an empty remote attribute may have been cleared, rather than never set.

    It counts as never set if the remote configuration predates Rollbook's and has never been copied.
    """
    if is_exported(remote, policy) or any(old.source == policy.source for old in history):
        return True
    return bool(history) and remote.changed_at > history[-1].changed_at


def _refuse_overwrite(
    local: Version, remote: Version, history: Sequence[ConfigInfo], policy: Policy
) -> Step | None:
    if local.md5 == remote.plaintext_md5:
        detail = (
            "the remote side has this content, but encrypted, whereas Rollbook stores and serves it as "
            "plaintext; publish it in Rollbook from a Nacos client that has the encryption plugin"
        )
        return Step(EXPORT, "skip", detail=detail, reason=NOT_CONVERGING)
    if not is_replaceable(remote, history, policy):
        detail = (
            "the remote side has a change that Rollbook lacks, so nothing is exported; publish the same "
            "content on both sides, or delete the remote configuration to discard the change"
        )
        return Step(EXPORT, "skip", detail=detail, reason="conflict")
    if remote.encrypted_data_key and not (remote.plaintext_md5 or local.encrypted_data_key):
        detail = (
            "plaintext would replace content that clients encrypt; publish it in Rollbook from a Nacos "
            "client that has the encryption plugin"
        )
        return Step(EXPORT, "skip", detail=detail, reason="rejected")
    return None


def _make_exported(local: Version, remote: Version, history: Sequence[ConfigInfo], policy: Policy) -> Version:
    """Build the version to export.

    Nacos erases attributes that a write omits, so those set only on the remote side are carried over.
    """
    removed = {tag for old in history for tag in old.tags}.difference(local.tags or ())
    tags = (tag for tag in (*(remote.tags or ()), *(local.tags or ())) if tag not in {*removed, policy.tag})
    description = local.description
    if _is_edited("description", local, remote, history, policy):
        description = remote.description
    # A data key belongs to one ciphertext. Without its key, Nacos would encrypt that ciphertext again.
    data_key = local.encrypted_data_key or (remote.encrypted_data_key if local.md5 == remote.md5 else "")
    return local._replace(
        type=remote.type if _is_edited("type", local, remote, history, policy) else local.type,
        encrypted_data_key=data_key,
        description=(description or "")[:MAX_NACOS_DESCRIPTION],
        tags=(*dict.fromkeys(tags), policy.tag)[:MAX_TAGS],
        extras=remote.extras,
    )


def _lacks_metadata(remote: Version, wanted: Version, policy: Policy) -> bool:
    """Compare the metadata. Servers treat an empty data key as omitted."""
    description = (remote.description or "")[:MAX_NACOS_DESCRIPTION]
    tags, remote_tags = {*(wanted.tags or ())} - {policy.tag}, {*(remote.tags or ())} - {policy.tag}
    return (
        _get_attribute(wanted, "type") != _get_attribute(remote, "type")
        or wanted.encrypted_data_key not in {remote.encrypted_data_key, ""}
        or (remote.description is not None and wanted.description != description)
        or (remote.tags is not None and len(remote_tags) <= MAX_TAGS and tags != remote_tags)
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
