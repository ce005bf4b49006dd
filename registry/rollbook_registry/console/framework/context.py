"""The registry components that console pages depend on."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.route_types import Route
from rollbook_registry.api.serving.long_polls import LongPolls
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.auth.session_management import SessionService
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.incidents.timeline import TimelineReader
from rollbook_registry.incidents.usage import ServiceUsage
from rollbook_registry.replication.client_reports import ClientReport
from rollbook_registry.storage.core.interface import RecordStore

if TYPE_CHECKING:
    # A lazy import would be resolved as soon as the dataclass below is defined, so every registry would load
    # the replication code.
    from rollbook_registry.replication.replicator import Replication


@dataclass(kw_only=True, eq=False)
class ConsoleContext(ApiContext):
    """The registry components that console pages depend on.

    Attributes:
        describe_client: Takes an IP address and an item limit, and returns the services and configurations
            that clients at that address watch on this replica.
        api_routes: The routes of the native API. Pages call their handlers to make changes.
    """

    dashboard_links: tuple[str, ...]
    replication: Replication | None
    store: RecordStore
    configs: ConfigCenter
    auth_records: AuthRecords
    logins: LoginService
    user_sessions: SessionService
    roles: RoleService
    long_polls: LongPolls
    describe_client: Callable[[str, int], ClientReport]
    usage: ServiceUsage
    timeline: TimelineReader
    api_routes: list[Route]
