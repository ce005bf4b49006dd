"""Encoding of instance lists and deltas as protocol frames.

Most subscribers of a service are at the same version and need the same bytes, so each frame is encoded once
and cached until the service changes again.

Every frame carries a revision and a digest. A revision has the form ``boot.n``, where ``boot`` identifies the
registry process and ``n`` increases with every change to any service. The digest lets the client verify its
copy and request the full list if the copy is wrong.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Final, Protocol

from rollbook import protocol
from rollbook.model.digest import format_digest
from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.services import Service
from rollbook_registry.naming.state.durable_records import SubscriberSettings

NO_VERSION: Final = -1
"""The version of a subscriber that has no list yet and therefore needs a full one."""
QUEUED_VERSION: Final = -2
"""The ``sent_version`` of a subscription that is waiting in `LargeListQueue`."""
NEEDS_STEPS: Final = b""
"""What an encoding returns for a full list that would take too long to encode in one step."""
_MAX_VERSION_DIGITS: Final = 18


class FullListFrame(bytes):
    """A frame for a subscriber that sees only part of a service, and receives that part in full.

    Many changes are invisible to such a subscriber, such as the arrival of a pod that is not ready.

    Attributes:
        digest: Identifies what the subscriber sees, regardless of the service's version.
        basis: The result of `Subscriber.find_basis` when the list was read.
    """

    digest: int
    basis: int | None = None


class ListEncoding(Protocol):
    """A wire format for frames. Subscribers with the same ``subprotocol`` share encoded frames."""

    @property
    def encode_frame(self) -> Callable[[protocol.RegistryFrame], bytes]: ...

    @property
    def subprotocol(self) -> str: ...


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class EncodedList:
    """A cache of the frames for a service's current version, keyed by base version and form."""

    changed_at: float = 0.0
    encoded_frames: dict[tuple[int, str, bool], bytes] = dataclasses.field(default_factory=dict)
    _version: int = NO_VERSION
    _initial_sync_complete: bool = False

    def frames_for_version(
        self, version: int, *, initial_sync_complete: bool
    ) -> dict[tuple[int, str, bool], bytes]:
        if version != self._version or initial_sync_complete != self._initial_sync_complete:
            self._version, self._initial_sync_complete = version, initial_sync_complete
            self.encoded_frames = {}
        return self.encoded_frames


class ListFrames:
    """Builds frames. They are marked as settled once ``initial_sync_complete`` is set."""

    def __init__(self, boot: str, get_settings: Callable[[ServiceKey], SubscriberSettings]) -> None:
        self._boot = boot
        self._get_settings = get_settings
        self.initial_sync_complete = False

    def format_revision(self, version: int) -> str:
        return f"{self._boot}.{version}"

    def parse_revision(self, revision: str) -> int | None:
        """Return the version in a revision, or ``None`` if this process did not issue the revision."""
        boot, _, version = revision.rpartition(".")
        is_valid = version.isascii() and version.isdecimal() and len(version) <= _MAX_VERSION_DIGITS
        return int(version) if boot == self._boot and is_valid else None

    def encode_list(
        self,
        encoded: EncodedList,
        key: ServiceKey,
        service: Service | None,
        base_version: int,
        encoding: ListEncoding,
        *,
        hides_secrets: bool,
    ) -> bytes | None:
        """Return a delta or a full list, or ``None`` if the caller must use :meth:`encode_large_list`."""
        if base_version == NO_VERSION and service and service.is_large:
            return None
        frames = encoded.frames_for_version(
            service.version if service else 0, initial_sync_complete=self.initial_sync_complete
        )
        data = frames.get((base_version, encoding.subprotocol, hides_secrets))
        if data is None:
            changes = service.changes_since(base_version) if service and base_version != NO_VERSION else None
            if changes is None and base_version != NO_VERSION:
                # The base version is no longer in the change log, so fall back to the full list.
                return self.encode_list(
                    encoded, key, service, NO_VERSION, encoding, hides_secrets=hides_secrets
                )
            fields = self._common_fields(key, service, hides_secrets=hides_secrets)
            frame: protocol.Snapshot | protocol.Delta
            if changes is None:
                frame = self._make_snapshot(fields, service)
            else:
                (put, drop), base = changes, self.format_revision(base_version)
                frame = protocol.Delta(**fields, base=base, put=put, drop=drop, at=encoded.changed_at)
            if hides_secrets:
                frame = omit_secrets(frame)
            data = frames[base_version, encoding.subprotocol, hides_secrets] = encoding.encode_frame(frame)
        return None if data is NEEDS_STEPS else data

    def encode_large_list(
        self,
        encoded: EncodedList,
        key: ServiceKey,
        service: Service | None,
        subprotocol: str,
        encode: Callable[[protocol.Snapshot], Steps[bytes]],
        *,
        hides_secrets: bool,
    ) -> Steps[tuple[int, bytes]]:
        """Encode the full list in steps, and return it with the version at which encoding began."""
        version = service.version if service else 0
        frames = encoded.frames_for_version(version, initial_sync_complete=self.initial_sync_complete)
        form = NO_VERSION, subprotocol, hides_secrets
        if frames.get(form, NEEDS_STEPS) is NEEDS_STEPS:
            fields = self._common_fields(key, service, hides_secrets=hides_secrets)
            frames[form] = yield from encode(self._make_snapshot(fields, service))
        return version, frames[form]

    def _make_snapshot(self, fields: dict[str, Any], service: Service | None) -> protocol.Snapshot:
        instances = list(service.instances.values()) if service else []
        return protocol.Snapshot(**fields, settled=self.initial_sync_complete, instances=instances)

    def make_unchanged_frame(
        self, key: ServiceKey, service: Service | None, *, hides_secrets: bool
    ) -> protocol.Current:
        fields = self._common_fields(key, service, hides_secrets=hides_secrets)
        return protocol.Current(**fields, settled=self.initial_sync_complete)

    def _common_fields(
        self, key: ServiceKey, service: Service | None, *, hides_secrets: bool
    ) -> dict[str, Any]:
        settings = self._get_settings(key)
        return {
            "namespace": key.namespace,
            "group": key.group,
            "service": key.name,
            "revision": self.format_revision(service.version if service else 0),
            "digest": format_digest(
                service.get_visible_digest(hides_secrets=hides_secrets) if service else 0
            ),
            "protect_threshold": settings.protect_threshold,
            "balancing": settings.balancing,
            "proxy": settings.proxy,
            "settings_unknown": settings.is_unknown,
        }
