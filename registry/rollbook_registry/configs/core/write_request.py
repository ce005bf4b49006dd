"""The parts of a request to write a configuration: its author, content, metadata, and condition."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, CONFIG_TYPES
from rollbook.model.identifiers import unmap_ipv4
from rollbook_registry.auth.core.identity import Role, format_record_creator
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import Annotation, check_encrypted_data_key
from rollbook_registry.storage.core.interface import MAX_CHANGES

if TYPE_CHECKING:
    from rollbook.model.configs import ConfigKey
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.core.records import ConfigRecord

MAX_WRITES: Final = MAX_CHANGES // 3
"""Maximum number of configurations in one atomic write. Each one needs up to three records."""
FORCED: Final = "an administrator"
"""A placeholder source that lets a forced deletion pass the check for managed configurations."""


class Author(NamedTuple):
    """The author of a change.

    Attributes:
        name: A user, service account, or pod.
        source: The object that manages the configuration, if any, such as ``configmap shop/orders``.
        is_write_only: Whether the author lacks read access, so that responses must not describe content.
        detaches_copy: Whether the write turns a bridge's read-only copy into an ordinary configuration.
        note: The author's description of the change, which is shown in the history.
        restored_version: The version that the change rolls back to, if any.
    """

    name: str = ""
    ip: str = ""
    source: str = ""
    is_write_only: bool = False
    detaches_copy: bool = False
    note: str = ""
    restored_version: int = 0

    @classmethod
    def from_identity(cls, identity: ClientIdentity, ip: str, source: str = "") -> Author:
        """Build an author whose name has the form ``role:name``, such as ``user:alice``."""
        name = format_record_creator(identity)
        if not name and identity.role in {Role.POD, Role.ACCOUNT}:
            name = f"{identity.role.value}:{identity.name}"
        return cls(name, unmap_ipv4(ip), source)

    def annotate(self, version: int) -> Annotation | None:
        if not (self.note or self.restored_version):
            return None
        return Annotation(version=version, note=self.note, restored_version=self.restored_version)

    def can_replace(self, source: str) -> bool:
        """Return whether the author can change or delete a configuration that ``source`` manages."""
        if source.startswith(BRIDGE_SOURCE_PREFIX):
            return self.detaches_copy or self.source in {source, FORCED}
        # The operator resolves conflicts between ConfigMaps itself.
        return bool(self.source) and not self.source.startswith(BRIDGE_SOURCE_PREFIX)


class ConfigDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata that is published with the content. A field set to ``None`` keeps its stored value."""

    type: str | None = None
    description: str | None = None
    tags: tuple[str, ...] | None = None
    app: str | None = None
    use: str | None = None
    effect: str | None = None
    schema: str | None = None
    encrypted_data_key: str | None = None


NO_DETAILS: Final = ConfigDetails()


def get_details(record: ConfigRecord) -> ConfigDetails:
    """Return all the metadata of a version, so that it can be published again."""
    return ConfigDetails(**{name: getattr(record, name) for name in ConfigDetails.__struct_fields__})


_DETAIL_LIMITS: Final = {
    "description": 1024,
    "app": 128,
    "use": 32,
    "effect": 32,
    "schema": 32_768,
}
MAX_NOTE_LENGTH: Final = 256
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
MAX_TAGS: Final = 5
MAX_SEARCH_TAG_LENGTH: Final = 64


Condition = Callable[[StoredConfig | None], None]
"""A precondition. It receives the current version and raises `Problem` to prevent the write."""


class ConfigWrite(NamedTuple):
    """One change in a batch. If ``content`` is ``None``, the configuration is deleted."""

    key: ConfigKey
    content: bytes | None
    details: ConfigDetails = NO_DETAILS
    condition: Condition | None = None

    def __repr__(self) -> str:
        return f"ConfigWrite({self.key})"  # content may be secret


def make_blind_conflict(field: str) -> Problem:
    """Report a failed precondition without the current hash, from which short content could be guessed."""
    return Problem(
        "precondition_failed",
        "the configuration's current content does not have the expected MD5 hash",
        field=field,
        accepted="the MD5 hash of the current content",
    )


def require_md5(expected: str, *, is_write_only: bool = False) -> Condition:
    """Return a condition that requires the content to have this MD5 hash, or to be absent if it is empty."""

    def check(current: StoredConfig | None) -> None:
        found = current.record.md5 if current is not None else ""
        if found != expected:
            if found and is_write_only:
                raise make_blind_conflict("md5")
            raise Problem(
                "precondition_failed",
                "the configuration has changed since it was read: "
                + (f"its MD5 hash is now {found}" if found else "it does not exist"),
                field="md5",
                accepted=found or "omitted, to create the configuration",
            )

    return check


def check_note(note: str) -> str:
    """Validate a change note. Control characters are rejected because terminals display notes."""
    if len(note) > MAX_NOTE_LENGTH or _CONTROL_CHARACTER.search(note):
        accepted = f"a single line of at most {MAX_NOTE_LENGTH} characters, without control characters"
        raise bad_value("note", note, accepted)
    return note.strip()


def check_details(details: ConfigDetails) -> None:
    if details.type is not None and details.type not in CONFIG_TYPES:
        raise bad_value("type", details.type, f"one of {', '.join(CONFIG_TYPES)}")
    for field, limit in _DETAIL_LIMITS.items():
        value = getattr(details, field)
        if value is not None and len(value) > limit:
            raise bad_value(field, value, f"a string of at most {limit} characters")
    check_encrypted_data_key(details.encrypted_data_key or "")
    tags = details.tags or ()
    if len(tags) > MAX_TAGS or not all(
        0 < len(tag) <= MAX_SEARCH_TAG_LENGTH and "," not in tag for tag in tags
    ):
        raise bad_value(
            "tags",
            tags,
            f"a list of at most {MAX_TAGS} tags, each 1 to {MAX_SEARCH_TAG_LENGTH} characters long and "
            "without commas",
        )


def check_write(write: ConfigWrite) -> None:
    if write.content is not None:
        check_config_content(write.content)
    check_details(write.details)
