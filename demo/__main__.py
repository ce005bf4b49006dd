"""Entry point of ``make demo``. Set ``DEMO_SECONDS`` to stop automatically after that many seconds."""

import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from pathlib import Path

from demo.deployment import Deployment
from demo.scenario import Scenario
from demo.screen import Screen


def limit() -> float | None:
    """Return the duration set by ``DEMO_SECONDS``, or ``None`` to run until Ctrl-C."""
    text = os.environ.get("DEMO_SECONDS", "")
    if not text:
        return None
    try:
        seconds = float(text)
        if 0 < seconds < float("inf"):
            return seconds
    except ValueError:
        pass
    sys.exit(f"invalid DEMO_SECONDS {text!r}: must be a number of seconds greater than 0")


async def play(seconds: float | None) -> int:
    """Run the demo, print a summary, and return the exit status."""
    screen = Screen()
    stop = asyncio.Event()
    # Handle SIGHUP too, so that closing the terminal does not leave the child processes running.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    with tempfile.TemporaryDirectory(prefix="rollbook-demo-") as directory:
        try:
            async with Deployment(Path(directory)) as deployment:
                scenario = Scenario(deployment, screen.report_event)
                tasks = [
                    asyncio.create_task(scenario.run()),
                    asyncio.create_task(screen.show(deployment, scenario)),
                ]
                ending = asyncio.create_task(stop.wait())
                await asyncio.wait([*tasks, ending], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                broken = [t.exception() for t in tasks if t.done() and not t.cancelled()]
                for task in (*tasks, ending):
                    task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.gather(*tasks, ending, return_exceptions=True)
                deployment.check()
        except (RuntimeError, TimeoutError) as error:
            screen.console.print(f"The demo failed: {error}", markup=False)
            return 1
    if broken:
        screen.console.print(f"The demo failed: {broken[0]!r}", markup=False)
        return 1
    screen.console.print("\nSummary:", *scenario.saw, sep="\n", highlight=False, soft_wrap=True)
    total = sum(scenario.answers.values())
    spread = ", ".join(f"{name} {count}" for name, count in sorted(scenario.answers.items()))
    screen.console.print(
        f"{total} requests succeeded ({spread}) and {scenario.failed} failed. All processes have stopped.",
        highlight=False,
        soft_wrap=True,
    )
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(play(limit())))
