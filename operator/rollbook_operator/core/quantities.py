"""Parses and compares Kubernetes resource quantities."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

_QUANTITY_PATTERN: Final = re.compile(r"(?P<number>\d+(?:\.\d*)?(?:[eE][+-]?\d+)?)(?P<suffix>[A-Za-z]*)")

_UNIT_FACTORS: Final = {
    **{
        suffix: Decimal(1000) ** n
        for n, suffix in enumerate(("n", "u", "m", "", "k", "M", "G", "T", "P", "E"), -3)
    },
    **{f"{suffix}i": Decimal(1024) ** n for n, suffix in enumerate("KMGTPE", 1)},
}


def parse_quantity(quantity: object) -> Decimal | None:
    """Parse a Kubernetes quantity such as ``500m`` or ``64Mi``. Return ``None`` if it is invalid."""
    found = _QUANTITY_PATTERN.fullmatch(str(quantity))
    factor = _UNIT_FACTORS.get(found["suffix"]) if found else None
    return Decimal(found["number"]) * factor if found and factor is not None else None


def requests_within_limits(quantities: Mapping[tuple[str, str], object]) -> bool:
    """Return whether no request exceeds its limit. The keys have the form ``("requests", "cpu")``."""
    for (section, resource), quantity in quantities.items():
        request, limit = parse_quantity(quantity), parse_quantity(quantities.get(("limits", resource)))
        if section == "requests" and request is not None and limit is not None and request > limit:
            return False
    return True
