"""A history of client operations, and the rules that it must follow.

Porcupine checks each configuration and each credential as a linearizable register. Where the manual allows
stale data, an operation's interval is widened before the check, so that it can take effect earlier or later.
"""

import collections
import dataclasses
import functools
import json
import math
import subprocess
from pathlib import Path
from typing import NamedTuple

PROPAGATION = 5.0
"""How many seconds a change may take to reach a replica that can reach etcd. It is normally milliseconds."""

VALID = "valid"
"""The value of a credential that is accepted. Like any register, a credential is otherwise empty."""


@functools.cache
def checker() -> Path:
    """Build the checker. This may download Porcupine, so the first call must not be on an emulated host."""
    here = Path(__file__).parent
    program = here.parents[2] / "build/history-checker"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", program, "."], cwd=here / "checker", check=True)
    return program


@dataclasses.dataclass(kw_only=True)
class Operation:
    """A request and its result.

    Attributes:
        kind: ``write``, ``swap``, or ``read`` for a configuration; ``grant``, ``revoke``, ``login``, or
            ``token`` for a credential; or ``ready`` for a readiness probe.
        key: the name of the configuration or credential.
        value: the value that was written or read.
        expected: the value that a swap requires.
        outcome: ``ok``, ``mismatch`` if a swap found another value, ``failed`` if the request had no effect,
            or ``unknown``.
        status: the HTTP status, or 0 if there was no response.
    """

    kind: str
    key: str = ""
    value: str = ""
    expected: str = ""
    outcome: str = "ok"
    replica: int = 0
    called: float
    returned: float = math.inf
    status: int = 0
    detail: str = ""


class Period(NamedTuple):
    replica: int
    began: float
    ended: float


@dataclasses.dataclass
class History:
    """Everything that the clients observed, and what the faults allowed or required.

    Attributes:
        deliveries: the values that each watcher delivered, by watcher and configuration.
        stale: periods in which a replica may answer from its last known records.
        serving: periods in which a replica must be ready and answer reads and logins.
        out: periods in which a replica must answer every request with 503.
    """

    operations: list[Operation] = dataclasses.field(default_factory=list)
    deliveries: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    stale: list[Period] = dataclasses.field(default_factory=list)
    serving: list[Period] = dataclasses.field(default_factory=list)
    out: list[Period] = dataclasses.field(default_factory=list)

    def during(self, period: Period) -> list[Operation]:
        """Return the operations that began and ended on the period's replica within the period."""
        return [
            op
            for op in self.operations
            if op.replica == period.replica and period.began <= op.called and op.returned <= period.ended
        ]

    def violations(self, directory: Path) -> list[str]:
        """Describe each broken guarantee, and save the history and its visualizations in ``directory``."""
        (directory / "history.json").write_text(json.dumps(dataclasses.asdict(self), indent=1))
        porcupine = subprocess.run(
            [checker(), directory],
            input=json.dumps(self._registers()),
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
        return [*porcupine.stdout.splitlines(), *self._wrong_availability(), *self._reverted_watchers()]

    def _registers(self) -> dict[str, list[dict]]:
        """Translate the operations into the checker's input."""
        registers = collections.defaultdict(list)
        replicas = {op.replica for op in self.operations}
        end = max(op.returned for op in self.operations) + PROPAGATION
        stale_reads = set()

        def add(name: str, op: Operation, *, kind: str, called: float, returned: float) -> None:
            registers[name].append(
                {"kind": kind, "value": op.value, "expected": op.expected, "outcome": op.outcome}
                | {"client": op.replica, "called": round(called * 1e6), "returned": round(returned * 1e6)}
            )

        for op in sorted(self.operations, key=lambda op: op.returned):
            if op.kind == "ready" or op.outcome == "failed":
                continue
            if op.kind in {"write", "swap"}:
                # An uncertain write can take effect after all others, which is the same as never.
                returned = end if op.outcome == "unknown" else op.returned
                add(op.key, op, kind=op.kind, called=op.called, returned=returned)
            elif op.kind in {"grant", "revoke"}:
                # These reach each replica at a different time, so each replica has its own register.
                for replica in replicas:
                    name = f"{op.key}-on-{replica}"
                    add(name, op, kind="write", called=op.called, returned=op.returned + PROPAGATION)
            elif op.outcome == "ok":
                name = op.key if op.kind == "read" else f"{op.key}-on-{op.replica}"
                called = self._oldest_allowed(op)
                # If reads differ only in their return time, the earliest is the strictest constraint. Keeping
                # them
                # all would make the search exponential.
                if (name, op.value, called) not in stale_reads:
                    stale_reads.add((name, op.value, called))
                    add(name, op, kind="read", called=called, returned=op.returned)
        return registers

    def _oldest_allowed(self, read: Operation) -> float:
        """Return the time of the oldest state that a read may reflect."""
        for period in self.stale:
            if (
                period.replica == read.replica
                and period.began <= read.returned
                and read.called <= period.ended
            ):
                return min(read.called, period.began - PROPAGATION)
        return read.called

    def _wrong_availability(self) -> list[str]:
        found = []
        for period in self.serving:
            reads = [op for op in self.during(period) if op.kind in {"ready", "read", "login", "token"}]
            if wrong := [op for op in reads if op.outcome != "ok"]:
                found.append(f"a replica failed {len(wrong)} requests while etcd was down, first {wrong[0]}")
        for period in self.out:
            responses = [op for op in self.during(period) if op.status]
            if wrong := [op for op in responses if op.status != 503]:
                found.append(f"a replica served {len(wrong)} requests while it was behind, first {wrong[0]}")
        return found

    def _reverted_watchers(self) -> list[str]:
        """Find watchers that went back to older content. No value is ever published twice."""
        writes = {
            op.value: op
            for op in self.operations
            if op.kind in {"write", "swap"} and op.outcome in {"ok", "unknown"}
        }
        found = []
        for watcher, values in self.deliveries.items():
            newest_call = -math.inf
            for index, value in enumerate(values):
                write = writes.get(value)
                if write is None:
                    found.append(f"{watcher} delivered {value!r}, which was never published")
                    break
                if value in values[:index] or (write.outcome == "ok" and write.returned < newest_call):
                    found.append(f"{watcher} went back from {values[index - 1]!r} to {value!r}")
                    break
                newest_call = max(newest_call, write.called)
        return found
