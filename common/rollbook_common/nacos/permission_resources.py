"""Parses the resource of a Nacos permission, such as ``shop:*:config/orders-*``."""

from typing import Final, NamedTuple

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.patterns import WILDCARD

ADMINISTRATOR_ROLE: Final = "ROLE_ADMIN"
CONFIG: Final = "config"
NAMING: Final = "naming"


class Resource(NamedTuple):
    """Patterns for configurations or services. ``type`` is `CONFIG`, `NAMING`, or ``*`` for both."""

    type: str
    namespace: str
    group: str
    name: str


def parse_resource(text: str) -> Resource | None:
    """Return ``None`` if the text has a form that no Rollbook grant can express."""
    namespace, _, rest = text.partition(":")
    namespace = namespace or DEFAULT_NAMESPACE
    for type_ in CONFIG, NAMING:
        group, separator, name = rest.partition(f":{type_}/")
        if separator:
            return Resource(type_, namespace, group, name)
    if rest == WILDCARD or rest.endswith(":*"):
        return Resource(WILDCARD, namespace, rest.removesuffix(":*"), WILDCARD)
    return None
