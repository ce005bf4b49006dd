"""Hedged requests: when another attempt starts, and how the others end."""

from __future__ import annotations

import asyncio

import pytest

from rollbook_sidecar.proxy.retries_and_hedging import run_hedged


class Ask:
    """Fake upstream instances; negative outcomes are bad, ``None`` never arrives."""

    def __init__(self, *outcomes):
        self.begun, self.cancelled, self.discarded = [], [], []
        self._left = list(outcomes)

    async def answer(self, outcome):
        self.begun.append(outcome)
        if outcome is None:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self.cancelled.append(outcome)
                raise
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def another(self):
        return self.answer(self._left.pop(0)) if self._left else None

    async def run(self, pause=0.01):
        return await run_hedged(
            self.another(),
            self.another,
            hedge_delay=pause,
            is_good=lambda n: n > 0,
            discard=self.discarded.append,
        )


async def test_fast_first_attempt_needs_no_hedge():
    ask = Ask(1, 2)
    assert await ask.run(pause=60.0) == 1
    assert ask.begun == [1]


@pytest.mark.parametrize("bad", [[], [-1]])
async def test_first_good_result_cancels_the_others(bad):
    ask = Ask(None, *bad, 2, 3)
    assert await ask.run() == 2
    assert ask.begun == [None, *bad, 2]
    assert (ask.cancelled, ask.discarded) == ([None], bad)


async def test_last_result_is_returned_if_none_is_good():
    assert await Ask(-1).run() == -1


async def test_cancellation_ends_all_attempts():
    ask = Ask(None, ConnectionResetError())
    with pytest.raises(ConnectionResetError):
        await ask.run()
    assert ask.cancelled == [None]
    ask = Ask(None, None)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await ask.run()
    assert ask.cancelled == [None, None]
