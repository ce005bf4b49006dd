"""Renamed load balancing arguments work under both their new and their old names."""

from __future__ import annotations

import random
import time
from importlib.metadata import EntryPoint

import pytest

from rollbook import Balancing, Instance, ServiceKey, Subscription, balance
from rollbook._waiters_and_coalescing import SubscriptionState
from rollbook.balance import strategies
from rollbook.service_view import ServiceView

INSTANCES = (Instance(key="a", ip="a", port=80, weight=3.0), Instance(key="b", ip="b", port=80))
EVEN = Balancing(strategy="round-robin")
WEIGHTED = Balancing(strategy="smooth-weighted-round-robin")


@pytest.fixture
def context():
    return balance.Surroundings(random.Random(1), time.monotonic)


def four_picks(balancer):
    return "".join(sorted(balancer.pick(INSTANCES, INSTANCES).key for _ in range(4)))


@pytest.mark.parametrize("context_name", ["context", "around"])
@pytest.mark.parametrize("name", ["settings", "wanted"])
def test_caller_settings_override_the_service_settings(context, context_name, name):
    balancer = balance.Balancer(**{context_name: context, name: EVEN})
    balancer.apply_service_settings(WEIGHTED)
    assert four_picks(balancer) == "aabb"


@pytest.mark.parametrize("name", ["defaults", "usual"])
def test_service_settings_override_the_defaults(context, name):
    balancer = balance.Balancer(context, **{name: EVEN})
    assert four_picks(balancer) == "aabb"
    balancer.apply_service_settings(WEIGHTED)
    assert four_picks(balancer) == "aaab"


def test_positional_arguments_keep_their_order(context):
    assert four_picks(balance.Balancer(context)) == "aaab"
    assert four_picks(balance.Balancer(context, EVEN, usual=WEIGHTED)) == "aabb"


@pytest.mark.parametrize("keyword", ["context", "around"])
@pytest.mark.parametrize("name", balance.STRATEGIES)
def test_built_in_strategies_accept_both_names(context, name, keyword):
    assert balance.strategy(name, **{keyword: context}).pick(INSTANCES, "") in INSTANCES
    assert balance.STRATEGIES[name](**{keyword: context}).pick(INSTANCES, "") in INSTANCES


@pytest.mark.parametrize("keyword", ["context", "around"])
def test_subscription_accepts_both_names(context, keyword):
    view = ServiceView(ServiceKey("public", "DEFAULT_GROUP", "orders"))
    assert Subscription(view, SubscriptionState(), **{keyword: context}).feedback is context.feedback


def third_party_factory(around):
    return balance.RoundRobin(around.rng)


def test_third_party_factories_can_keep_the_old_parameter_name(context, monkeypatch):
    point = EntryPoint("custom", f"{__name__}:third_party_factory", strategies.STRATEGY_ENTRY_POINT_GROUP)
    monkeypatch.setattr(strategies, "_find_installed_strategies", lambda: {"custom": point})
    assert four_picks(balance.Balancer(context=context, settings=Balancing(strategy="custom"))) == "aabb"


@pytest.mark.parametrize(
    ("name", "alias"), [("context", "around"), ("settings", "wanted"), ("defaults", "usual")]
)
def test_passing_both_names_is_an_error(context, name, alias):
    value = context if name == "context" else EVEN
    with pytest.raises(TypeError, match=f"both '{name}' and its alias '{alias}'"):
        balance.Balancer(**{"context": context, name: value, alias: value})


def test_the_context_is_required():
    with pytest.raises(TypeError, match="missing required argument 'context'"):
        balance.Balancer()
    with pytest.raises(TypeError, match="missing required argument 'context'"):
        balance.strategy("random")
