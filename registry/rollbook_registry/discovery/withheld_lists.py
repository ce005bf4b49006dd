"""The instance lists that Nacos callers must not see yet.

After the registry has lost its data, a service has no instances at first, and a canary can register again
before the stable version does. Sidecars retain the missing instances, but a Nacos client would replace its
list, and then fail its calls or send all of them to the canary.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rollbook.errors import Problem

if TYPE_CHECKING:
    from collections.abc import Callable

    from rollbook.model.identifiers import ServiceKey


class WithheldLists(dict["ServiceKey", "set[Callable[[ServiceKey], None]]"]):
    """Maps each service to the functions that are called when its list is released.

    Attributes:
        with_split: The services whose lookups fail while they are withheld. Any other service may simply not
            exist, so only its first push is delayed.
        withhold_if_missing: Called before a subscription, if the registry has lost its data.
    """

    with_split: frozenset[ServiceKey] = frozenset()
    withhold_if_missing: Callable[[ServiceKey], None] | None = None

    def check_released(self, key: ServiceKey) -> None:
        if key in self and key in self.with_split:
            raise Problem(
                "not_ready",
                f"the instances of {key} are registering again; try again shortly",
                field="service",
            )

    def release(self, key: ServiceKey) -> None:
        for callback in self.pop(key):
            callback(key)
