"""Keeps the catalog's large dictionaries from resizing at the same moment.

Several dictionaries gain one key for each instance, so a single registration would make all of them grow. At
175,000 instances, each of them takes about 50 ms. A different number of unused keys in each dictionary
spreads those pauses over several event loop iterations.
"""

from typing import Any, Final

from rollbook_common.program.pausable_computations import ITEMS_PER_STEP

_OFFSET: Final = 2 * ITEMS_PER_STEP
PADDING: Final = tuple(f"\0{number}" for number in range(3 * _OFFSET))
"""The unused keys, whose value is ``None``. No name or address contains a NUL character."""


def make_staggered_index(position: int) -> dict[Any, Any]:
    """Return a padded dictionary. Callers must not iterate over it, because it contains the unused keys.

    Each dictionary needs a different ``position`` between 1 and 3.
    """
    return dict.fromkeys(PADDING[: position * _OFFSET])
