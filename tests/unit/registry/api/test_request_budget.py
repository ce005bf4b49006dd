"""Requests with expensive input stay cheap. ``tests/robustness`` runs all cases against a full registry."""

import typing

import pytest
from tests.support.registry.expensive_requests import ALSO_COVERED, CASES, MEASURED_ELSEWHERE
from tests.support.registry.request_costs import Cost, filled_registry, measure_stall, measure_with_tracing

from rollbook import protocol

QUICK_CASES = [case for case in CASES if case.quick]


async def test_every_entry_point_has_a_case(start):
    server = (await start(nacos_grpc=True, grpc_port=0)).server
    nacos = server.nacos_http
    calls = [*nacos._calls, *(pattern.pattern for pattern, _ in nacos._patterns)]
    entry_points = {
        *(f"{route.method} {route.path}" for route in server.routes()),
        *(call.replace(" ", " /nacos").replace("(?P<", "{").replace(">[^/]+)", "}") for call in calls),
        *(f"grpc {name}" for name in server.nacos_grpc._dispatcher.handlers),
        *(f"session {frame.__name__}" for frame in typing.get_args(protocol.ClientFrame)),
    }
    exempt = {name for names in MEASURED_ELSEWHERE.values() for name in names}
    assert entry_points - {case.entry_point for case in CASES} - ALSO_COVERED - exempt == set()
    assert (exempt | ALSO_COVERED) - entry_points == set()


async def measure_without_tracing(action):
    return Cost(await measure_stall(action), 0)


@pytest.mark.slow
async def test_expensive_input_is_handled_or_rejected_cheaply(start):
    async with filled_registry(start, scale=0.01) as filled:
        # The first page compiles the templates that all pages share.
        await filled.send("GET", "/console/search")
        violations = []
        for number, case in enumerate(QUICK_CASES):
            # Tracing allocations is slow, so this test checks the memory use of only a sample of the cases.
            measure = measure_with_tracing if number % 12 == 0 else measure_without_tracing
            violations.append(await case.find_violation(filled, measure, margin=5))
    assert list(filter(None, violations)) == []


@pytest.mark.thorough
@pytest.mark.parametrize("part", range(4))
async def test_expensive_input_needs_little_memory(start, part):
    async with filled_registry(start, scale=0.01) as filled:
        # The first page compiles the templates that all pages share.
        await filled.send("GET", "/console/search")
        violations = [
            await case.find_violation(filled, measure_with_tracing, margin=5) for case in QUICK_CASES[part::4]
        ]
    assert list(filter(None, violations)) == []
