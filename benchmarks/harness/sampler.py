"""A sampling profiler. Run it as ``python -m benchmarks.harness.sampler OUT PROGRAM ARGUMENT...``.

PROGRAM is a console script or ``python -m MODULE``. The profiler samples the main thread's stack once per
millisecond of CPU time, or as often as the system timer allows. On exit, it writes each function's self time
and cumulative time to OUT, followed by the hottest lines. Time in C code is attributed to the calling line.
SIGUSR2 discards the samples collected so far.
"""

import atexit
import collections
import itertools
import runpy
import signal
import sys
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

INTERVAL: Final = 0.001
MAX_TABLE_ROWS: Final = 45


class Sampler:
    """Samples the main thread's stack."""

    def __init__(self) -> None:
        self.samples = 0
        self._own: collections.Counter[CodeType] = collections.Counter()
        self._with_callees: collections.Counter[CodeType] = collections.Counter()
        self._lines: collections.Counter[tuple[CodeType, int]] = collections.Counter()

    def start(self) -> None:
        signal.signal(signal.SIGPROF, self._sample)
        signal.signal(signal.SIGUSR2, lambda *_: self.reset())
        signal.setitimer(signal.ITIMER_PROF, INTERVAL, INTERVAL)

    def reset(self) -> None:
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
        text = [f"{self.samples} samples", "", "        cumulative          self"]
        called = (
            (c, n) for c, n in self._with_callees.most_common() if n < total
        )  # omit the outer frames, which appear in every sample
        for code, count in itertools.islice(called, MAX_TABLE_ROWS):
            own = self._own[code]
            text.append(f"{count / total:18.1%} {own / total:13.1%}   {_place(code)}")
        text += ["", "  self"]
        text += [
            f"{count / total:10.1%}   {_place(code)}" for code, count in self._own.most_common(MAX_TABLE_ROWS)
        ]
        text += ["", "  lines"]
        for (code, line), count in self._lines.most_common(MAX_TABLE_ROWS):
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
