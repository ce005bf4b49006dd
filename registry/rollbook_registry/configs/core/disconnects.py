"""Records the disconnects and reads that a rollout cannot see in a configuration's list of current clients.

A client that crashes and restarts between two queries would otherwise look as if it had been connected all
along. For a client without instances, this is often the only sign that new content is harmful. A Spring
application that crashes during startup has read the content but never watches it, so reads are recorded too.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook.model.configs import BETA, MAX_GRAY_IPS, ConfigKey
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.records import VersionKey

MAX_DISCONNECTS: Final = 2 * MAX_GRAY_IPS
MAX_LEFT_CONFIGS: Final = 2000
MAX_READS: Final = 2 * MAX_GRAY_IPS


class PodRead(NamedTuple):
    client: ConfigClient
    name: str
    md5: str
    at: float


class Disconnects:
    """The latest disconnects from this replica, oldest first."""

    def __init__(self, catalog: ConfigCatalog, wall: Callable[[], float]) -> None:
        self._catalog = catalog
        self._wall = wall
        self.recorded_since = wall()
        self.last_left_at: OrderedDict[ConfigKey, float] = OrderedDict()
        """When an application last stopped watching each configuration, with the oldest time first."""
        self._log: deque[tuple[float, ConfigKey, str]] = deque(maxlen=MAX_DISCONNECTS)
        self.reads: OrderedDict[tuple[ConfigKey, str], PodRead] = OrderedDict()
        """The latest read of each configuration by each relayed pod, oldest first."""

    def note_read(self, key: ConfigKey, client: ConfigClient, name: str, md5: str) -> None:
        self.reads[key, client.id] = PodRead(client, name, md5, self._wall())
        self.reads.move_to_end((key, client.id))
        if len(self.reads) > MAX_READS:
            self.reads.popitem(last=False)

    def add(self, listener: ConfigListener) -> None:
        now, client = self._wall(), listener.client
        # The registry itself closes a session when its token expires, so that says nothing about the client.
        has_expired = listener.protocol == "session" and 0 < listener.identity.expires <= now
        if has_expired or not listener.is_application:
            return
        for key in listener.configs:
            # Forget any earlier read, which would make the client appear to be still present.
            self.reads.pop((key, client.id), None)
            beta = self._catalog.find_record(VersionKey(key, BETA))
            if beta and beta.rule and beta.rule.has_target(client.ip, client.id):
                self._log.append((now, key, client.id or client.ip))

    def note_unsubscription(self, key: ConfigKey) -> None:
        self.last_left_at.pop(key, None)
        self.last_left_at[key] = self._wall()
        if len(self.last_left_at) > MAX_LEFT_CONFIGS:
            self.last_left_at.popitem(last=False)

    def find_times(self, key: ConfigKey) -> dict[str, list[float]]:
        """Return the Unix times of the disconnects from the current release, by client ID or else address."""
        times: dict[str, list[float]] = {}
        beta = self._catalog.find_record(VersionKey(key, BETA))
        if beta is not None and not beta.is_deleted:
            for at, config, target in self._log:
                if config == key and at >= beta.created_at:
                    times.setdefault(target, []).append(at)
        return times
