"""Groups the clients of a configuration by service."""

from typing import Any, Final, NamedTuple

from rollbook.model.config_responses import UNHEALTHY
from rollbook.model.configs import FORMAL
from rollbook_common.api.config_delivery import DELIVERED

MAX_ROWS: Final = 100
"""The approximate number of clients that a page lists individually, divided evenly among the groups.

A group can exceed its share in order to list up to 10 outdated clients.
"""


class ClientGroup(NamedTuple):
    """The clients that belong to the same services. ``rows`` contains some of them, in the API's format."""

    services: tuple[str, ...]
    total: int
    outdated: int
    rows: list[dict[str, Any]]

    @property
    def needs_attention(self) -> bool:
        return any(_rank_client(client) < (True, True, True) for client in self.rows)


def group_clients(clients: list[dict[str, Any]]) -> list[ClientGroup]:
    """Return the groups, starting with those whose clients are out of date."""
    groups: dict[tuple[str, ...], list[dict[str, Any]]] = {}
    for client in sorted(clients, key=_rank_client):
        groups.setdefault(tuple(client["services"]), []).append(client)
    ranked = sorted(groups, key=lambda names: (_rank_client(groups[names][0]), not names, names))
    share, found = max(1, MAX_ROWS // max(1, len(groups))), []
    for names in ranked:
        outdated = sum(client["state"] != DELIVERED for client in groups[names])
        found.append(
            ClientGroup(names, len(groups[names]), outdated, groups[names][: max(share, min(outdated, 10))])
        )
    return found


def _rank_client(client: dict[str, Any]) -> tuple[bool, bool, bool]:
    """Sort outdated clients first, followed by unhealthy clients and the clients of gray releases."""
    return client["state"] == DELIVERED, client["health"] != UNHEALTHY, client["gray"] == FORMAL
