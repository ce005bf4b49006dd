"""The instance lists that Nacos callers must not see yet.

After the registry has lost its data, a canary can register again before the stable version does. Sidecars
retain the missing instances, but a Nacos client would replace its list and send every call to the canary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rollbook.errors import Problem

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook.model.identifiers import ServiceKey


class WithheldLists(dict["ServiceKey", "set[Callable[[ServiceKey], None]]"]):
    """Maps each service to the functions that are called when its list is released."""

    def check_released(self, key: ServiceKey) -> None:
        if key in self:
            raise Problem("not_ready", f"the instances of {key} are registering again; try again shortly")

    def release(self, key: ServiceKey) -> None:
        for callback in self.pop(key):
            callback(key)
