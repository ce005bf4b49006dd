"""A sampling profiler, which runs as ``python -m benchmarks.harness.sampler OUT PROGRAM ARGUMENT...``.

It records the main thread's position for every millisecond of processor time, or as often as the system's
timer allows. At the end it writes each function's share of the samples to OUT, alone and with its callees,
and the most frequent lines. Time in C code counts for the calling line. SIGUSR2 clears the counts. PROGRAM is
a console script, or ``python -m MODULE``.
"""

from __future__ import annotations

import atexit
import collections
import itertools
import runpy
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import CodeType, FrameType

INTERVAL: Final = 0.001
MOST: Final = 45
"""Lines in each table."""


class Sampler:
    """Counts the main thread's positions."""

    def __init__(self) -> None:
        self.samples = 0
        self._own: collections.Counter[CodeType] = collections.Counter()
        self._with_callees: collections.Counter[CodeType] = collections.Counter()
        self._lines: collections.Counter[tuple[CodeType, int]] = collections.Counter()

    def start(self) -> None:
        signal.signal(signal.SIGPROF, self._sample)
        signal.signal(signal.SIGUSR2, lambda *_: self.forget())
        signal.setitimer(signal.ITIMER_PROF, INTERVAL, INTERVAL)

    def forget(self) -> None:
        self.samples = 0
        for counter in (self._own, self._with_callees, self._lines):
            counter.clear()

    def stop(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        if frame is None:
            return
        self.samples += 1
        self._own[frame.f_code] += 1
        self._lines[frame.f_code, frame.f_lineno] += 1
        seen = set()
        while frame is not None:
            seen.add(frame.f_code)
            frame = frame.f_back
        self._with_callees.update(seen)

    def report(self) -> str:
        total = self.samples
        text = [f"{self.samples} samples", "", "  with all it calls     by itself"]
        called = (
            (c, n) for c, n in self._with_callees.most_common() if n < total
        )  # leave out the frames that run the program
        for code, count in itertools.islice(called, MOST):
            own = self._own[code]
            text.append(f"{count / total:18.1%} {own / total:13.1%}   {_place(code)}")
        text += ["", "  by itself"]
        text += [f"{count / total:10.1%}   {_place(code)}" for code, count in self._own.most_common(MOST)]
        text += ["", "  lines"]
        for (code, line), count in self._lines.most_common(MOST):
            text.append(f"{count / total:10.1%}   {_file(code)}:{line} {code.co_qualname}")
        return "\n".join(text) + "\n"


def _file(code: CodeType) -> str:
    return "/".join(Path(code.co_filename).parts[-3:])


def _place(code: CodeType) -> str:
    return f"{code.co_qualname}  ({_file(code)}:{code.co_firstlineno})"


def main() -> None:
    """Run the program under the profiler."""
    out, program, *arguments = sys.argv[1:]
    sampler = Sampler()

    def write() -> None:
        sampler.stop()
        Path(out).write_text(sampler.report())

    atexit.register(write)
    sampler.start()
    if program == sys.executable and arguments[:1] == ["-m"]:
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = [program, *arguments]
        runpy.run_path(program, run_name="__main__")


if __name__ == "__main__":
    main()
