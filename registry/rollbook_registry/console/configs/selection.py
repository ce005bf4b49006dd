"""The selection in the list of configurations, which travels in the URL so that its pages can be reloaded.

A page of long names would exceed the limit on the length of a URL, so a long name is replaced with its hash.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final
from urllib.parse import quote_plus

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_common.program.pacing import paced

if TYPE_CHECKING:
    from rollbook.model.configs import ConfigKey
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.console.framework.page_types import PageRequest

_MAX_ENCODED_NAME_LENGTH: Final = 100


def shorten_name(key: ConfigKey) -> str:
    """Return the value of a configuration's checkbox."""
    name = str(key)
    if len(quote_plus(name)) <= _MAX_ENCODED_NAME_LENGTH:
        return name
    return hashlib.sha256(name.encode()).hexdigest()[:32]


async def read_selected_names(center: ConfigCenter, request: PageRequest) -> list[str]:
    """Return the full name of each selected configuration."""
    values = dict.fromkeys(request.http.query.getall("config", []))
    names = {value: value for value in values if "/" in value}
    if len(names) < len(values):
        await center.confirm_current()
        async for key in paced(center.catalog.list_keys()):
            value = shorten_name(key)
            if value in values and center.access.can_read(request.viewer, key):
                names[value] = str(key)
    if len(names) < len(values):
        raise Problem("not_found", Phrase("a selected configuration no longer exists"))
    return list(dict.fromkeys(names[value] for value in values))
