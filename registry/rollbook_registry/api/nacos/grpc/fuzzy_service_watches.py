"""Fuzzy watches of services, which report when matching services appear or disappear.

They use the patterns, the search, and the events of native pattern subscriptions, but send no instance lists.
A service therefore appears with its first instance, and disappears when it is removed from the catalog.
"""

from typing import Final

from msgspec.structs import asdict

from rollbook.errors import bad_value
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern, make_pattern
from rollbook_common.nacos import messages
from rollbook_common.program.pacing import run_paced, select_paced
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
from rollbook_registry.api.nacos.grpc.fuzzy_watches import FuzzyWatcher, FuzzyWatches
from rollbook_registry.api.nacos.service_names import GROUP_SEPARATOR
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved

_CHANGE_TYPES: Final = {True: "ADD_SERVICE", False: "DELETE_SERVICE"}

ServiceWatcher = FuzzyWatcher[ServiceKey, Pattern]


class ServiceWatches(FuzzyWatches[ServiceKey, Pattern]):
    def __init__(self, context: NacosContext) -> None:
        registry = self._registry = context.registry
        super().__init__(max_patterns=context.settings.max_patterns)
        self._access = context.service_access
        self._access.change_listeners.append(self.recheck_names)
        registry.listeners[ServiceChanged].append(self._note_new_service)
        registry.listeners[ServiceRemoved].append(self._note_removal)
        # No service has this key, so the callback runs only when the initial sync ends.
        registry.subscriptions.watch_service(ServiceKey("", "", ""), self.recheck_names)

    async def handle_watch(
        self, connection: NacosConnection, identity: ClientIdentity, request: messages.NamingFuzzyWatchRequest
    ) -> messages.NacosResponse:
        """Start or cancel a watch on the set of services whose names match a pattern."""
        pattern, pod = request.group_key_pattern or "", connection.peer.pod
        watcher = connection.service_watcher or ServiceWatcher(
            self, connection.stream.send_unacknowledged, pod.resolve_service_namespace if pod else None
        )
        connection.service_watcher = watcher
        if request.watch_type == "CANCEL_WATCH":
            watcher.remove_pattern(pattern)
        elif request.watch_type == "WATCH":
            self._access.authorize_listing(identity)
            received = request.received_group_keys or ()
            await self.watch_pattern(
                watcher, identity, pattern, received, is_initial=bool(request.initializing)
            )
        else:
            raise bad_value("watchType", request.watch_type, "WATCH or CANCEL_WATCH")
        return messages.NamingFuzzyWatchResponse()

    def _note_new_service(self, change: ServiceChanged) -> None:
        if not change.base_version:
            self._note_changes([change.service])

    def _note_removal(self, event: ServiceRemoved) -> None:
        self._note_changes([event.service])

    def recheck_names(self) -> None:
        """Push whatever has become visible or invisible without an event from the catalog."""
        self._note_changes(service.key for service in self._registry.catalog.services)
        self._note_changes(set().union(*(watcher.known for watcher in self._watchers)))

    def can_see(self, identity: ClientIdentity, key: ServiceKey) -> bool:
        if self._access.is_enforced and not self._access.can_read(identity, key):
            return False
        service = self._registry.catalog.get_service(key)
        if service is not None and service.version:
            return True
        return self._registry.initial_sync.may_still_appear(key)

    def make_change(self, key: ServiceKey, *, exists: bool) -> messages.FuzzyWatchPush:
        return messages.NamingFuzzyWatchChangeNotify(
            service_key=GROUP_SEPARATOR.join(key), changed_type=_CHANGE_TYPES[exists]
        )

    def make_sync(
        self, sync: messages.FuzzyWatchSync, names: dict[ServiceKey, bool]
    ) -> list[messages.FuzzyWatchPush]:
        sync.module = "naming"
        sync.contexts = [
            {"serviceKey": GROUP_SEPARATOR.join(key), "changedType": _CHANGE_TYPES[True]}
            for key, exists in names.items()
            if exists
        ]
        # The Java client ignores deletions in a sync, so each one needs its own notification.
        deletions = [self.make_change(key, exists=False) for key, exists in names.items() if not exists]
        return [*deletions, messages.NamingFuzzyWatchSync(**asdict(sync))]

    def _make_pattern(self, namespace: str, group: str, name: str) -> Pattern:
        return make_pattern(name, namespace=namespace, group=group)

    async def _find_matches(self, identity: ClientIdentity, pattern: Pattern) -> list[ServiceKey]:
        matching = await run_paced(self._registry.subscriptions.find_matching_services(pattern))
        return await select_paced(matching, lambda key: self.can_see(identity, key))

    def _parse_key(self, text: str) -> ServiceKey | None:
        parts = text.split(GROUP_SEPARATOR, len(ServiceKey._fields))
        return ServiceKey(*parts) if len(parts) == len(ServiceKey._fields) else None
