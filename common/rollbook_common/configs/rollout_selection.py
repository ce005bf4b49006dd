"""Chooses the addresses that a gray release needs in order to reach a share of the clients."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

MUCH_LARGER: Final = 1.5
"""A selection that exceeds the requested share by more than this factor deserves a warning."""


def count_share(total: int, percent: float) -> int:
    """Return how many of ``total`` clients make up a share. It is rounded down, but is at least one."""
    return min(total, max(1, math.floor(round(total * percent / 100, 6))))


def select_addresses(
    client_ips: Iterable[str], percent: float, already_selected: Iterable[str] = ()
) -> list[str]:
    """Return ``already_selected``, followed by enough addresses to reach ``percent`` of the clients.

    ``client_ips`` contains one item per client, with the preferred clients first. Clients that share an
    address can only be selected together, so an address that would exceed the share is used as a last resort.
    """
    clients = Counter(ip for ip in client_ips if ip)
    selected = dict.fromkeys(already_selected)
    missing = count_share(clients.total(), percent) - sum(clients[ip] for ip in selected)
    for ip, count in clients.items():
        if ip not in selected and count <= missing:
            selected[ip] = None
            missing -= count
    if missing > 0:
        selected[min((ip for ip in clients if ip not in selected), key=clients.__getitem__)] = None
    return list(selected)
