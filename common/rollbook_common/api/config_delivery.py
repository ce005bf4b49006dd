"""The states that a configuration passes through between the registry and the application."""

from collections import Counter
from typing import Final, NamedTuple

import msgspec

from rollbook.model.configs import ConfigKey
from rollbook.phrases import gettext_noop
lazy from rollbook.model.config_responses import PodDeliveries

OUTDATED: Final = "outdated"
"""The client has not confirmed the current content. The registry derives this state from the MD5 hash."""

WRITE_FAILED: Final = "write_failed"
RELOAD_FAILED: Final = "reload_failed"
RELOAD_PENDING: Final = "reload_pending"
WRITE_PENDING: Final = "write_pending"
FILE_KEPT: Final = "file_kept"
DELIVERED: Final = "delivered"

UNDELIVERED_STATES: Final = (WRITE_FAILED, RELOAD_FAILED, RELOAD_PENDING, WRITE_PENDING, FILE_KEPT)
REPORTED_STATES: Final = (*UNDELIVERED_STATES, DELIVERED)
"""The states that a sidecar can report, with the most urgent first."""


class UndeliveredConfig(NamedTuple):
    """A configuration that some clients have not applied. ``reason`` comes from one of those clients."""

    key: ConfigKey
    state: str
    clients: int
    reason: str


class ConfigMismatch(msgspec.Struct, frozen=True, kw_only=True):
    """A pair of configurations that share a data ID but differ in namespace or group.

    Clients watch the `missing` configuration, which does not exist. The `unwatched` configuration exists,
    but no client watches it. Both fields have the form `NAMESPACE/GROUP/DATA_ID`.
    """

    missing: str
    unwatched: str


class ConfigMismatches(msgspec.Struct, frozen=True, kw_only=True):
    """Up to 100 mismatches.

    `missing` lists watched configurations that do not exist, including those whose data ID is in use
    elsewhere. `silent_replicas` lists the replicas that did not respond or have too many such watches to
    check.
    """

    mismatches: list[ConfigMismatch] = []
    missing: list[str] = []
    silent_replicas: list[int] = []

    def describe_gap(self) -> str:
        replicas = " and ".join(f"replica {ordinal}" for ordinal in self.silent_replicas)
        return (
            f"could not be checked on {replicas}; the cause is a timeout or too many watched configurations "
            "that do not exist"
        )


def group_problems(report: PodDeliveries) -> list[UndeliveredConfig]:
    """Group problems by configuration and state, starting with those that affect the most clients."""
    problems = report.other_problems + report.problems
    reasons = {(problem.config, problem.state): problem.reason for problem in problems}
    counts = Counter((problem.config, problem.state) for problem in problems)
    return [
        UndeliveredConfig(ConfigKey(*config.split("/", 2)), state, clients, reasons[config, state])
        for (config, state), clients in counts.most_common()
    ]


def describe_state(state: str, md5: str) -> str:
    """Return the label that the console and the CLI show for a client that has confirmed ``md5``."""
    if state == OUTDATED:
        return gettext_noop("out of date") if md5 else gettext_noop("not received")
    if state == DELIVERED:
        return gettext_noop("up to date") if md5 else gettext_noop("no configuration")
    return state.replace("_", " ")
