"""A two-round version of the crash test in ``tests/integration/test_durability.py``."""

import pytest
from tests.support.storage.crash_recovery import run_crash_recovery_rounds


@pytest.mark.thorough
async def test_acknowledged_writes_survive_a_kill(tmp_path):
    assert await run_crash_recovery_rounds(tmp_path, rounds=2, seed=4) > 0
