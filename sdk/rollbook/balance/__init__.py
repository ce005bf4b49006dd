"""Client-side load balancing, shared by the SDK and the sidecar. See ``docs/concepts/load-balancing.md``.

A pick has three stages. First, :func:`eligible` selects the instances that can receive traffic. A
:class:`Balancer` then excludes ejected instances and adjusts the weights for zone preference and slow start.
Finally, a :class:`Strategy` chooses one instance.

Picks are far more frequent than changes to the instance list, so balancers and strategies precompute what
they need once per list. Lists are immutable tuples, which means that an identity check is enough to detect a
change.
"""

from rollbook.balance.balancer import Balancer
from rollbook.balance.consistent_hash import ConsistentHash
from rollbook.balance.feedback import Feedback
from rollbook.balance.least_connections import LeastConnections
from rollbook.balance.outlier_detection import Outliers, Rules
from rollbook.balance.random_choice import PowerOfTwoChoices, Random, ResponseTime, WeightedRandom
from rollbook.balance.round_robin import RoundRobin, SmoothWeightedRoundRobin
from rollbook.balance.strategies import (
    DEFAULT_STRATEGY,
    STRATEGIES,
    Strategy,
    Surroundings,
    check_strategy,
    strategy,
)
from rollbook.balance.weights import Weighed
from rollbook.model.protect_threshold import eligible

__all__ = [
    "DEFAULT_STRATEGY",
    "STRATEGIES",
    "Balancer",
    "ConsistentHash",
    "Feedback",
    "LeastConnections",
    "Outliers",
    "PowerOfTwoChoices",
    "Random",
    "ResponseTime",
    "RoundRobin",
    "Rules",
    "SmoothWeightedRoundRobin",
    "Strategy",
    "Surroundings",
    "Weighed",
    "WeightedRandom",
    "check_strategy",
    "eligible",
    "strategy",
]
