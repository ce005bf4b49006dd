"""A subscriber's copy of one service's instance list, maintained from snapshots and deltas."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.digest import compute_instance_digest, compute_list_digest, format_digest
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS, ProxySettings
from rollbook.protocol import Current, Delta, Snapshot

_NO_OWNERS: Final[frozenset[str]] = frozenset()


class InstanceChanges(NamedTuple):
    """Changes to the instance list that callers see. Apply ``put`` before ``drop``."""

    put: list[Instance]
    drop: list[InstanceKey]

    def __bool__(self) -> bool:
        return bool(self.put or self.drop)


class RevisionMismatchError(Exception):
    """A message is inconsistent with the cached list, so the client must request a snapshot."""


class ServiceView:
    """The instances and settings of one service, as of the last message from the registry.

    A delta is applied only if it continues the current revision and results in the digest that the registry
    sent. Otherwise the view stays unchanged and the session requests a snapshot, so a lost or misapplied
    message cannot leave the list wrong unnoticed.

    During initial sync, the registry's list may lack instances whose publishers have not reconnected yet. The
    view *retains* those instances, so that a registry restart never empties the list. They are stored
    separately and excluded from the digest, which must match the registry's own list. A retained instance is
    dropped when the registry lists its address, reports that its pod is gone, or completes the sync.

    The view also retains its settings while the registry reports that it may have lost them, so that a canary
    stays at its percentage until the operator has applied the service's policy again.
    """

    def __init__(self, service: ServiceKey) -> None:
        self.service = service
        self.revision = ""
        self.settled = False
        self.confirmed = False
        """Whether the registry has confirmed this list since the client last connected."""
        self.protect_threshold: float | None = None
        self.balancing = DEFAULT_BALANCING
        self.proxy = DEFAULT_PROXY_SETTINGS
        self.settings_unknown = False
        """Whether the registry may have lost the settings, in which case the view retains earlier values."""
        self._registry_instances: dict[InstanceKey, Instance] = {}
        self._retained_instances: dict[InstanceKey, Instance] = {}
        self._instances: tuple[Instance, ...] | None = ()
        self._gone_owners = _NO_OWNERS
        self._digest_value = 0

    @property
    def known(self) -> bool:
        """Whether the view has received an instance list."""
        return bool(self.revision)

    @property
    def digest(self) -> str:
        """The digest of the registry's list, which excludes retained instances."""
        return format_digest(self._digest_value)

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All instances, including retained instances. The same tuple is returned until the list changes."""
        if self._instances is None:
            self._instances = (*self._registry_instances.values(), *self._retained_instances.values())
        return self._instances

    def get_instance(self, key: InstanceKey) -> Instance | None:
        return self._registry_instances.get(key) or self._retained_instances.get(key)

    def restore_from_cache(
        self,
        instances: Iterable[Instance],
        revision: str,
        *,
        protect_threshold: float | None = None,
        balancing: Balancing = DEFAULT_BALANCING,
        proxy: ProxySettings = DEFAULT_PROXY_SETTINGS,
    ) -> None:
        """Initialize the view from an instance list that was cached on disk."""
        self._registry_instances = {i.key: i for i in instances}
        self._retained_instances = {}
        self._instances = None
        # The digest lets the registry skip the snapshot if the list has not changed.
        self._digest_value = compute_list_digest(self._registry_instances.values())
        self.revision = revision
        self.protect_threshold = protect_threshold
        self.balancing = balancing
        self.proxy = proxy

    def apply_snapshot(self, frame: Snapshot) -> InstanceChanges:
        before = {i.key: i for i in self.instances}
        self._registry_instances = {i.key: i for i in frame.instances}
        self._digest_value = compute_list_digest(frame.instances)
        self._retained_instances = {}
        if not frame.settled:
            self._retained_instances = {
                k: i
                for k, i in before.items()
                if k not in self._registry_instances and i.owner not in self._gone_owners
            }
        self._drop_superseded_retained()
        self._instances = None
        self.revision = frame.revision
        self.settled = frame.settled
        self.confirmed = True
        self._update_list_settings(frame)
        return self._compare_instances(before)

    def apply_current(self, frame: Current) -> InstanceChanges:
        """Apply the registry's confirmation that the cached list is up to date.

        Raises:
            RevisionMismatchError: If the list has changed since the client sent its digest.
        """
        if frame.digest and frame.digest != self.digest:
            raise RevisionMismatchError(
                f"the registry confirmed digest {frame.digest}, but the cached list has {self.digest}"
            )
        self.revision = frame.revision
        self.confirmed = True
        self._update_list_settings(frame)
        return self.drop_retained() if frame.settled else InstanceChanges([], [])

    def apply_delta(self, frame: Delta) -> InstanceChanges:
        """Apply a delta and return the resulting changes.

        Raises:
            RevisionMismatchError: If the base revision or the resulting digest does not match. The view is
                left unchanged.
        """
        if frame.base != self.revision:
            raise RevisionMismatchError(
                f"the delta applies to revision {frame.base}, but the cached list is at {self.revision}"
            )
        after = self._digest_value
        changed: dict[InstanceKey, Instance | None] = {i.key: i for i in frame.put}
        changed.update(dict.fromkeys(frame.drop))
        for key, new in changed.items():
            old = self._registry_instances.get(key)
            if old is not None:
                after ^= compute_instance_digest(old)
            if new is not None:
                after ^= compute_instance_digest(new)
        if format_digest(after) != frame.digest:
            raise RevisionMismatchError(
                f"revision {frame.revision} has digest {format_digest(after)}, expected {frame.digest}"
            )
        dropped = []
        for instance in frame.put:
            self._registry_instances[instance.key] = instance
            self._retained_instances.pop(instance.key, None)
            dropped += self._drop_retained_at(instance)
        for key in frame.drop:
            registered = self._registry_instances.pop(key, None)
            retained = self._retained_instances.pop(key, None)
            if registered is not None or retained is not None:
                dropped.append(key)
        if frame.put or dropped:
            self._instances = None
        self._digest_value = after
        self.revision = frame.revision
        self._update_list_settings(frame)
        return InstanceChanges(frame.put, dropped)

    def drop_retained(self) -> InstanceChanges:
        """Drop the retained instances and settings, because the registry has completed its initial sync."""
        self.settled = True
        if self.settings_unknown:
            self.settings_unknown = False
            self.protect_threshold = None
            self.balancing = DEFAULT_BALANCING
            self.proxy = DEFAULT_PROXY_SETTINGS
        dropped = list(self._retained_instances)
        if dropped:
            self._retained_instances = {}
            self._instances = None
        self._gone_owners = _NO_OWNERS
        return InstanceChanges([], dropped)

    def drop_retained_of(self, owners: Iterable[str]) -> InstanceChanges:
        """Drop the retained instances of pods that are gone, and do not retain them again."""
        self._gone_owners |= frozenset(owners)
        dropped = [
            key for key, instance in self._retained_instances.items() if instance.owner in self._gone_owners
        ]
        for key in dropped:
            del self._retained_instances[key]
            self._instances = None
        return InstanceChanges([], dropped)

    def clear_vanished(self) -> InstanceChanges:
        """Clear the view, because the registry has removed the service."""
        dropped = [i.key for i in self.instances]
        self._registry_instances = {}
        self._retained_instances = {}
        self._instances = ()
        self._digest_value = 0
        self.revision = ""
        return InstanceChanges([], dropped)

    def reset_confirmation(self) -> None:
        """Mark the list as unconfirmed, because a new connection may reach a registry with different data."""
        self.settled = self.confirmed = self.settings_unknown = False

    def _update_list_settings(self, frame: Snapshot | Current | Delta) -> None:
        self.settings_unknown = frame.settings_unknown
        if frame.settings_unknown:
            return
        self.protect_threshold = frame.protect_threshold
        self.proxy = frame.proxy
        if frame.balancing != self.balancing:
            # Balancers detect changes by identity, so replace the object only if its value differs.
            self.balancing = frame.balancing

    def _drop_superseded_retained(self) -> None:
        if self._retained_instances:
            addresses = {(i.ip, i.port) for i in self._registry_instances.values()}
            self._retained_instances = {
                k: i for k, i in self._retained_instances.items() if (i.ip, i.port) not in addresses
            }

    def _drop_retained_at(self, instance: Instance) -> list[InstanceKey]:
        if not self._retained_instances:
            return []
        gone = [
            k for k, i in self._retained_instances.items() if (i.ip, i.port) == (instance.ip, instance.port)
        ]
        for key in gone:
            del self._retained_instances[key]
        return gone

    def _compare_instances(self, before: dict[InstanceKey, Instance]) -> InstanceChanges:
        after = {i.key: i for i in self.instances}
        return InstanceChanges(
            [i for k, i in after.items() if before.get(k) != i], [k for k in before if k not in after]
        )
