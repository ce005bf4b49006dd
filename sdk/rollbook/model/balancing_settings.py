"""Load balancing settings, which can be set for a service, a caller or a single pick."""

import math
import re
from typing import Annotated, Final

import msgspec

from rollbook.errors import bad_value
from rollbook.model.limits import check_fraction
from rollbook.model.traffic_split import Subset, check_split
from rollbook.phrases import Phrase

MAX_STRATEGY_NAME_LENGTH: Final = 63

MAX_SLOW_START_SECONDS: Final = 3600.0

STRATEGY_NAME_REGEX: Final = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_STRATEGY_NAME = re.compile(STRATEGY_NAME_REGEX)

_StrategyName = Annotated[
    str,
    msgspec.Meta(
        extra_json_schema={"pattern": f"^{STRATEGY_NAME_REGEX}$", "maxLength": MAX_STRATEGY_NAME_LENGTH}
    ),
]
_Share = Annotated[float, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": 1})]
_Seconds = Annotated[float, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": MAX_SLOW_START_SECONDS})]


class Balancing(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Load balancing settings.

    A field that is not set falls back to the next level of precedence (see
    ``docs/concepts/load-balancing.md``).

    Attributes:
        strategy: the name of the load balancing strategy.
        prefer_zone: the fraction (0 to 1) of the caller's zone that must be eligible for all traffic to stay
            in that zone. Below this level, some traffic spills over to other zones. 0 disables zone
            preference.
        slow_start: the number of seconds that a new instance takes to reach its full weight.
        split: the percentages of traffic for subsets of the instances. An empty tuple disables the split.
    """

    strategy: _StrategyName | None = None
    prefer_zone: _Share | None = None
    slow_start: _Seconds | None = None
    split: tuple[Subset, ...] | None = None

    def over(self, others: Balancing) -> Balancing:
        """Return these settings, with any unset fields taken from ``others``."""
        if others == DEFAULT_BALANCING:
            return self
        return Balancing(
            strategy=others.strategy if self.strategy is None else self.strategy,
            prefer_zone=others.prefer_zone if self.prefer_zone is None else self.prefer_zone,
            slow_start=others.slow_start if self.slow_start is None else self.slow_start,
            split=others.split if self.split is None else self.split,
        )


DEFAULT_BALANCING: Final = Balancing()


def check_balancing(balancing: Balancing, field: str = "") -> Balancing:
    """Validate the settings. Unknown strategy names are allowed, because plugins may provide them."""
    strategy, slow = balancing.strategy, balancing.slow_start
    if strategy is not None and not (
        len(strategy) <= MAX_STRATEGY_NAME_LENGTH and _STRATEGY_NAME.fullmatch(strategy)
    ):
        raise bad_value(
            f"{field}strategy",
            strategy,
            Phrase(
                "a name of up to %(limit)s lowercase letters, digits or hyphens",
                limit=MAX_STRATEGY_NAME_LENGTH,
            ),
        )
    check_fraction(balancing.prefer_zone, f"{field}prefer_zone")
    if slow is not None and not (math.isfinite(slow) and 0 <= slow <= MAX_SLOW_START_SECONDS):
        raise bad_value(
            f"{field}slow_start",
            slow,
            Phrase("a number of seconds between 0 and %(limit)s", limit=f"{MAX_SLOW_START_SECONDS:g}"),
        )
    if balancing.split:
        check_split(balancing.split, f"{field}split")
    return balancing
