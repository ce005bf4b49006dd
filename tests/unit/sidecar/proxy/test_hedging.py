"""Tests for starting and canceling the attempts of a hedged request."""

import asyncio

import pytest

from rollbook_sidecar.proxy.retries_and_hedging import run_hedged


class FakeAttempts:
    """Scripted attempts. A negative outcome is a bad response, and ``None`` hangs forever."""

    def __init__(self, *outcomes):
        self.started, self.cancelled, self.discarded = [], [], []
        self._left = list(outcomes)

    async def answer(self, outcome):
        self.started.append(outcome)
        if outcome is None:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self.cancelled.append(outcome)
                raise
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def next_attempt(self):
        return self.answer(self._left.pop(0)) if self._left else None

    async def run(self, pause=0.01):
        return await run_hedged(
            self.next_attempt(),
            self.next_attempt,
            hedge_delay=pause,
            is_good=lambda n: n > 0,
            discard=self.discarded.append,
        )


async def test_fast_first_attempt_needs_no_hedge():
    attempts = FakeAttempts(1, 2)
    assert await attempts.run(pause=60.0) == 1
    assert attempts.started == [1]


@pytest.mark.parametrize("bad", [[], [-1]])
async def test_first_good_result_cancels_the_others(bad):
    attempts = FakeAttempts(None, *bad, 2, 3)
    assert await attempts.run() == 2
    assert attempts.started == [None, *bad, 2]
    assert (attempts.cancelled, attempts.discarded) == ([None], bad)


async def test_last_result_is_returned_if_none_is_good():
    assert await FakeAttempts(-1).run() == -1


async def test_cancellation_ends_all_attempts():
    attempts = FakeAttempts(None, ConnectionResetError())
    with pytest.raises(ConnectionResetError):
        await attempts.run()
    assert attempts.cancelled == [None]
    attempts = FakeAttempts(None, None)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await attempts.run()
    assert attempts.cancelled == [None, None]
