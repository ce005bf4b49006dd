"""Acknowledged writes survive a SIGKILL right after the response."""

import random

from tests.support.storage.crash_recovery import run_crash_recovery_rounds

ROUNDS = 20


async def test_acknowledged_writes_survive_sigkill(tmp_path):
    seed = random.randrange(10**6)
    print(f"seed {seed}")
    answered = await run_crash_recovery_rounds(tmp_path, rounds=ROUNDS, seed=seed)
    assert answered >= 10 * ROUNDS
