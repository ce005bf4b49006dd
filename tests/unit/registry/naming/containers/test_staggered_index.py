"""The dictionaries that grow with the number of instances resize at different moments."""

import sys

from tests.support.registry.catalog import SimulatedCatalog, an_entry


def test_no_registration_resizes_several_large_dictionaries():
    state = SimulatedCatalog()
    groups = state.catalog.groups
    indexes = [state.catalog.leases.by_id, groups._groups, groups._at_address, state.timer_wheel._slot_of]
    sizes, resized = [sys.getsizeof(index) for index in indexes], []
    for number in range(3000):
        state.register_http(
            an_entry(ip=f"10.0.{number // 250}.{number % 250 + 1}", service=f"s{number // 10}")
        )
        before, sizes = sizes, [sys.getsizeof(index) for index in indexes]
        if number > 1500:
            resized += [number for old, new in zip(before, sizes, strict=True) if old != new]
    assert len(set(resized)) == len(resized) == len(indexes)
