"""The instance lists that are not pushed to Nacos Java clients yet.

After the registry has lost its data, a service has no instances at first, and a canary can register again
before the stable version does. Sidecars retain the missing instances, but a Java client would replace its
list, and then fail its calls or send all of them to the canary.

Lookups still return what is known, because the caller may have no list to keep. Dubbo, for example, exits if
a lookup fails at startup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook.model.identifiers import ServiceKey


class WithheldLists(dict["ServiceKey", "set[Callable[[ServiceKey], None]]"]):
    """Maps each service to the functions that are called when its list is released."""

    withhold_if_incomplete: Callable[[ServiceKey], None] | None = None
    """Set only if the registry has lost its data."""

    def should_withhold(self, key: ServiceKey) -> bool:
        if self.withhold_if_incomplete is not None:
            self.withhold_if_incomplete(key)
        return key in self

    def release(self, key: ServiceKey) -> None:
        for callback in self.pop(key):
            callback(key)
