"""A two-round version of the crash test in ``tests/integration/test_durability.py``."""

from __future__ import annotations

import pytest
from tests.support.storage.crash_recovery import killed_and_back


@pytest.mark.thorough
async def test_acknowledged_writes_survive_a_kill(tmp_path):
    assert await killed_and_back(tmp_path, rounds=2, seed=4) > 0
