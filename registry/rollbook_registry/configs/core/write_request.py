"""The parts of a request to write a configuration: its author, content, and metadata."""

from typing import Final, NamedTuple

import msgspec

from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, ConfigKey
from rollbook.model.identifiers import unmap_ipv4
from rollbook_registry.auth.core.identity import ClientIdentity, Role, format_record_creator
from rollbook_registry.configs.core.records import Annotation, ConfigRecord
from rollbook_registry.configs.core.write_preconditions import Condition


class Author(NamedTuple):
    """The author of a change.

    Attributes:
        name: A user, service account, or pod.
        source: The object that manages the configuration, if any, such as ``configmap shop/orders``.
        is_write_only: Whether the author lacks read access, so responses must not reveal stored fields.
        sees_authors: Whether responses can name the authors of stored versions.
        detaches_copy: Whether the write turns a bridge's read-only copy into an ordinary configuration.
        note: The author's description of the change, which is shown in the history.
        restored_version: The version that the change rolls back to, if any.
        proposed_by: The author of the proposal that the change publishes, if any.
        is_fix: See `Annotation`.
        is_import: Whether the write copies existing content from an archive or another registry.
        base_version: The regular version that the author states a gray release or proposal is based on.
        replaces: The name and the expected version of a gray release that ends in the same commit.
    """

    name: str = ""
    ip: str = ""
    source: str = ""
    is_write_only: bool = False
    detaches_copy: bool = False
    note: str = ""
    restored_version: int = 0
    sees_authors: bool = False
    proposed_by: str = ""
    is_fix: bool = False
    is_import: bool = False
    base_version: int | None = None
    replaces: tuple[str, int] | None = None

    @property
    def copies_content(self) -> bool:
        """Whether this is a rollback, an import, or a bridge, which must be able to copy broken content."""
        is_bridge = self.detaches_copy or self.source.startswith(BRIDGE_SOURCE_PREFIX)
        return is_bridge or self.is_import or bool(self.restored_version)

    @classmethod
    def from_identity(cls, identity: ClientIdentity, ip: str, source: str = "") -> Author:
        """Build an author whose name has the form ``role:name``, such as ``user:alice``."""
        name = format_record_creator(identity)
        if not name and identity.role in {Role.POD, Role.ACCOUNT}:
            name = f"{identity.role.value}:{identity.name}"
        return cls(name, unmap_ipv4(ip), source)

    def annotate(self, version: int, base_version: int | None = None) -> Annotation | None:
        is_described = self.note or self.restored_version or self.proposed_by or self.is_fix
        if not is_described and base_version is None:
            return None
        return Annotation(
            version=version,
            note=self.note,
            restored_version=self.restored_version,
            proposed_by=self.proposed_by,
            base_version=base_version,
            is_fix=self.is_fix,
        )

    def is_author_of(self, record: ConfigRecord) -> bool:
        """Return whether this author wrote a record. Authors without a name are told apart by address."""
        return record.changed_by == self.name and (bool(self.name) or record.changed_ip == self.ip)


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


class ConfigWrite(NamedTuple):
    """One change in a batch. If ``content`` is ``None``, the configuration is deleted."""

    key: ConfigKey
    content: bytes | None
    details: ConfigDetails = NO_DETAILS
    condition: Condition | None = None

    def __repr__(self) -> str:
        return f"ConfigWrite({self.key})"  # content may be secret
