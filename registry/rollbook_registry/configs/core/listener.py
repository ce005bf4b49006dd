"""The base class for clients that watch configurations, and the state that is kept for each subscription."""

import dataclasses
import itertools
from typing import ClassVar, NamedTuple

import msgspec

from rollbook.model.configs import ConfigKey
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, ClientIdentity
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT, ConfigClient


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class ConfigListener:
    """A connection or request that watches configurations. Each protocol provides a subclass.

    Attributes:
        client: Determines which gray release the client receives.
        identity: Determines which configurations the client can read. The default has only anonymous access.
        name: A display name for lists of listeners, such as a pod or user with its address.
        peer_ip: The address that the client connects from, if it may differ from the one in ``client``.
        protocol: ``session``, ``grpc``, or ``http``.
        configs: The state of each subscription.
        is_application: False for a bridge, which is notified of changes but never listed or counted.
        is_poll: Whether this is a long poll, which ends at the first change and is then replaced by a new
            listener.
    """

    is_poll: ClassVar[bool] = False

    client: ConfigClient = ANY_CLIENT
    _: dataclasses.KW_ONLY
    identity: ClientIdentity = UNRESTRICTED_CLIENT
    name: str = ""
    protocol: str = ""
    is_application: bool = True
    peer_ip: str = ""
    configs: dict[ConfigKey, ListenerState] = dataclasses.field(default_factory=dict)

    def describe_client(self) -> str:
        """Return the name to display in lists of listeners."""
        return self.name

    def list_data_ids(self, limit: int) -> list[str]:
        return [key.data_id for key in itertools.islice(self.configs, limit)]

    def describe_process(self) -> ClientProcess:
        """Return what is known about the process behind this listener."""
        return ClientProcess()

    def find_file_status(self, key: ConfigKey) -> FileStatus | None:  # noqa: ARG002  # used by sessions
        """Return the status of the file that the client writes this configuration to, if there is one."""
        return None

    def notify_config(self, key: ConfigKey, config: StoredConfig | None) -> None:
        """Notify the client of its current version, or of a deletion if ``config`` is ``None``.

        During this call, ``configs`` still reflects the previous notification. Implementations must not raise
        or block, and must not change subscriptions except to remove this listener.
        """
        raise NotImplementedError

    def notify_details(self, key: ConfigKey, config: StoredConfig) -> None:
        """Notify the client that the same content was republished, possibly with a different type."""

    def notify_forbidden(self, key: ConfigKey) -> None:
        """Handle a loss of read permission. This is called instead of `notify_config`, possibly repeatedly.

        A listener that stays subscribed receives notifications again once its permission is restored.
        """


class ClientProcess(NamedTuple):
    """The details of a client that determine how reliably its health reflects that of its application.

    Attributes:
        reloads: Whether a sidecar reloads the application after it writes a file. It is ``None`` if the
            client is the application itself.
        checks: False for a sidecar that reports its instances as healthy without checking the application.
        check_time: The seconds that a sidecar's health check needs to detect a failure.
        ip: The address of a sidecar's application, if it was configured.
        lease: The ID of the lease that holds the client's instances, if it has any. It must stay secret.
        silent_for: The seconds since the last message in a session.
    """

    reloads: bool | None = None
    checks: bool = True
    check_time: float = 0.0
    ip: str = ""
    lease: str = ""
    silent_for: float = 0.0


class ListenerState(msgspec.Struct, frozen=True, gc=False):
    """The state of one subscription.

    Attributes:
        confirmed: The MD5 hash of the content that the client has confirmed.
        notified: The MD5 hash in the most recent notification.
        since: The Unix time of the confirmation.
    """

    confirmed: str
    notified: str
    since: float


class FileStatus(NamedTuple):
    """The delivery state that a sidecar reported for the content with the hash ``md5``."""

    md5: str
    state: str
    reason: str
