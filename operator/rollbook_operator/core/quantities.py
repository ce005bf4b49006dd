"""Parses and compares Kubernetes resource quantities."""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from kubernetes import utils

_ACCEPTED_FORM: Final = re.compile(r"\+?[0-9.]+([eE][+-]?[0-9]{1,3}|[KMGTPE]i|[numkMGTPE])?")
"""The library also accepts values that the API server rejects in a resource, such as NaN, -1, and 1K."""


def parse_quantity(quantity: object) -> Decimal | None:
    """Parse a Kubernetes quantity such as ``500m`` or ``64Mi``. Return ``None`` if it is invalid."""
    text = str(quantity)
    if not _ACCEPTED_FORM.fullmatch(text):
        return None
    try:
        value: Decimal = utils.parse_quantity(text)
    except ValueError:
        return None
    return value


def requests_within_limits(quantities: Mapping[tuple[str, str], object]) -> bool:
    """Return whether no request exceeds its limit. The keys have the form ``("requests", "cpu")``."""
    for (section, resource), quantity in quantities.items():
        request, limit = parse_quantity(quantity), parse_quantity(quantities.get(("limits", resource)))
        if section == "requests" and request is not None and limit is not None and request > limit:
            return False
    return True
