"""The strategy interface, and the lookup of strategies by name.

Other packages can add strategies through the ``rollbook.balancers`` entry point group. Each entry point maps
a strategy name to a factory that takes a :class:`Surroundings` object and returns a :class:`Strategy`.
"""

import functools
import random
from collections.abc import Callable
from typing import Final, Protocol
lazy from importlib.metadata import EntryPoint, entry_points

from rollbook.balance.consistent_hash import ConsistentHash
from rollbook.balance.feedback import Feedback
from rollbook.balance.least_connections import LeastConnections
from rollbook.balance.random_choice import PowerOfTwoChoices, Random, ResponseTime, WeightedRandom
from rollbook.balance.round_robin import RoundRobin, SmoothWeightedRoundRobin
from rollbook.errors import Problem, bad_value
from rollbook.model import Instance

STRATEGY_ENTRY_POINT_GROUP: Final = "rollbook.balancers"


class Strategy(Protocol):
    """An algorithm that chooses one of the eligible instances.

    You can pass your own implementation wherever a strategy is accepted. :meth:`pick` runs on the event loop
    for every request, so it must not block or raise exceptions. It receives the same tuple until the instance
    list changes, which lets you cache precomputed results.

    If the service has a traffic split, :meth:`pick` receives the instances of one subset. A strategy that is
    selected by name is created once per subset, whereas an object of your own class serves all subsets.

    Retries do not call :meth:`pick`, so they cannot disturb the distribution of first attempts. By default,
    retries are spread over the untried instances by weight, or evenly if the strategy sets
    ``ignores_weights = True``. To customize this, define ``pick_again(instances, key, tried)``. It must
    return an instance whose key is not in ``tried``, or ``None`` to use the default, and it must not affect
    the results of ``pick``.
    """

    def pick(self, instances: tuple[Instance, ...], key: str, /) -> Instance | None:
        """Return one of the instances, or ``None`` if the tuple is empty.

        Args:
            instances: The instances to choose from. All have a positive weight.
            key: Hash key of the request, such as a user or session ID. Empty if the request has no key.
        """
        ...


class Surroundings:
    """The dependencies that are passed to a strategy factory.

    Args:
        rng: Random number generator.
        clock: Function that returns monotonic time in seconds.
        feedback: Request statistics for the service's instances.
        zone: Function that returns the caller's zone. It returns an empty string if the caller has no zone,
            and ``None`` if the zone is not known yet.
    """

    __slots__ = ("clock", "feedback", "rng", "zone")

    def __init__(
        self,
        rng: random.Random,
        clock: Callable[[], float],
        feedback: Feedback | None = None,
        *,
        zone: Callable[[], str | None] = lambda: "",
    ) -> None:
        self.rng = rng
        self.clock = clock
        self.zone = zone
        self.feedback = Feedback(clock) if feedback is None else feedback


STRATEGIES: Final[dict[str, Callable[[Surroundings], Strategy]]] = {
    "smooth-weighted-round-robin": lambda context: SmoothWeightedRoundRobin(context.rng),
    "round-robin": lambda context: RoundRobin(context.rng),
    "random": lambda context: Random(context.rng),
    "weighted-random": lambda context: WeightedRandom(context.rng),
    "least-connections": lambda context: LeastConnections(context.feedback, context.rng),
    "response-time": lambda context: ResponseTime(context.feedback, context.rng, context.clock),
    "power-of-two-choices": lambda context: PowerOfTwoChoices(context.feedback, context.rng),
    "consistent-hash": lambda context: ConsistentHash(context.feedback, context.rng),
}
"""Factories for the built-in strategies, with the default strategy first."""

DEFAULT_STRATEGY: Final = "smooth-weighted-round-robin"


def strategy(name: str, context: Surroundings, field: str = "strategy") -> Strategy:
    """Create a strategy by name.

    Args:
        name: A name from :data:`STRATEGIES`, or the name of a strategy from an installed package.
        context: The dependencies that are passed to the strategy's factory.
        field: Field name to use in error messages.

    Raises:
        Problem: 400 ``bad_value`` if the name is unknown or an installed strategy fails to load.
    """
    make = _find_strategy_factory(name, field)
    try:
        # Pass the context by position, because a third-party factory can give its parameter any name.
        return make(context)
    except Exception as error:
        if name in STRATEGIES:
            raise
        raise _unusable_strategy_problem(field, name, error) from error


def check_strategy(name: str, field: str = "strategy") -> str:
    """Return the name if a strategy with that name exists, or raise ``bad_value``."""
    _find_strategy_factory(name, field)
    return name


@functools.cache
def _find_installed_strategies() -> dict[str, EntryPoint]:
    # Scanning package metadata takes milliseconds, so it is deferred until a name is not built in.
    return {point.name: point for point in entry_points(group=STRATEGY_ENTRY_POINT_GROUP)}


@functools.cache
def _load_entry_point(entry_point: EntryPoint) -> Callable[[Surroundings], Strategy]:
    make: Callable[[Surroundings], Strategy] = entry_point.load()
    return make


def _find_strategy_factory(name: str, field: str) -> Callable[[Surroundings], Strategy]:
    if name in STRATEGIES:
        return STRATEGIES[name]
    installed = _find_installed_strategies()
    if name not in installed:
        raise bad_value(field, name, "one of " + ", ".join([*STRATEGIES, *sorted(installed)]))
    try:
        return _load_entry_point(installed[name])
    except Exception as error:
        raise _unusable_strategy_problem(field, name, error) from error


def _unusable_strategy_problem(field: str, name: str, error: Exception) -> Problem:
    accepted = "one of " + ", ".join(STRATEGIES)
    return Problem(
        "bad_value",
        f"invalid {field} {name!r} (installed, but failed to load with {type(error).__name__}: {error}): "
        f"must be {accepted}",
        field=field,
        accepted=accepted,
    )
