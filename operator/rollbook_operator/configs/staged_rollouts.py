"""Keeps one rollout running for each ConfigMap that has a staged change, and ends the obsolete ones."""

import asyncio
import functools
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import structlog

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_common.rollouts.change import StagedChange
from rollbook_common.rollouts.client_failure_rules import is_working
from rollbook_operator.configs import map_rollout
from rollbook_operator.configs.core.config_map_parser import MapSummary, RolloutSettings
from rollbook_operator.configs.map_rollout import MapRollout, RegistryChangedError
from rollbook_operator.core.registry_errors import TRANSIENT_CODES
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")


class _Running(NamedTuple):
    summary: MapSummary
    rollout: MapRollout
    task: asyncio.Task[None]


class StagedRollouts:
    """The unfinished rollouts, by the source of their ConfigMap.

    A rollout holds the previous content in memory. If the registry loses its data, the publisher restores
    that content instead of publishing what has not been verified.

    Args:
        record_event: Receives a ConfigMap, and the reason and the note of an Event.
        on_end: Receives a ConfigMap, and the keys that were promoted with a description of the evidence.
            There are no keys if the registry has changed unexpectedly.
    """

    def __init__(
        self,
        registry: RegistryClient,
        *,
        pods: map_rollout.PodKnowledge,
        record_event: Callable[[MapSummary, str, str], None],
        on_end: Callable[[MapSummary, list[ConfigKey], str], None],
    ) -> None:
        self._registry, self._pods = registry, pods
        self._record_event, self._on_end = record_event, on_end
        self._running: dict[str, _Running] = {}
        self._marked: dict[str, set[ConfigKey]] = {}
        """The configurations for which the registry may have stored the state of a rollout, by source."""

    def __contains__(self, source: str) -> bool:
        return source in self._running

    async def read_registry(self) -> None:
        """Find the rollouts that an earlier operator has left, so that obsolete ones are ended."""
        for key, config in (await self._registry.read_rollouts()).items():
            self._marked.setdefault(config.source, set()).add(key)

    def find_previous(self, source: str, key: ConfigKey) -> bytes | None:
        running = self._running.get(source)
        change = running.rollout.changes.get(key) if running is not None else None
        return (change.previous or None) if change is not None else None

    async def can_skip(self, source: str, changes: Mapping[ConfigKey, StagedChange]) -> bool:
        """Return whether no rollout is needed because all keys are new, valid, and unused.

        This is the case, for example, when new pods are waiting for their first files.
        """
        for key, change in changes.items():
            if change.previous or change.syntax_error or key in self._marked.get(source, ()):
                return False
            if any(map(is_working, (await self._registry.read_clients(key)).clients)):
                return False
        return True

    def interrupt(self, source: str) -> None:
        """Stop a rollout's requests, but keep what it knows."""
        if (running := self._running.get(source)) is not None:
            running.task.cancel()

    async def start(
        self, summary: MapSummary, settings: RolloutSettings, changes: Mapping[ConfigKey, StagedChange]
    ) -> None:
        """Roll out these changes in place of any earlier ones, unless that is already happening."""
        source, earlier = summary.source, None
        if (running := self._running.get(source)) is not None and running.rollout.settings == settings:
            is_active = not running.task.done() and not running.task.cancelling()
            if is_active and running.rollout.changes == changes:
                return
            earlier = running.rollout
        self.interrupt(source)
        await self._cancel_marks(source, keep=changes.keys())
        self._marked[source] = set(changes)
        record_event = functools.partial(self._record_event, summary)
        rollout = MapRollout(
            self._registry,
            source,
            settings,
            changes,
            record_event=record_event,
            pods=self._pods,
            earlier=earlier,
        )
        self._running[source] = _Running(summary, rollout, asyncio.create_task(self._run(summary, rollout)))

    async def end(self, source: str) -> None:
        """End a ConfigMap's rollout, if it has one, and return its clients to the regular version."""
        self.interrupt(source)
        if (running := self._running.pop(source, None)) is not None:
            note = "the rollout has ended, because the ConfigMap no longer asks for a staged change"
            self._record_event(running.summary, map_rollout.CANCELED, note)
        await self._cancel_marks(source)

    async def end_all_except(self, sources: Collection[str]) -> None:
        for source in [each for each in {*self._running, *self._marked} if each not in sources]:
            await self.end(source)

    def close(self) -> None:
        """Leave the gray releases in place for the next operator."""
        for source in self._running:
            self.interrupt(source)

    async def _cancel_marks(self, source: str, keep: Collection[ConfigKey] = ()) -> None:
        obsolete = [(key, b"") for key in self._marked.get(source, ()) if key not in keep]
        try:
            if obsolete:
                await self._registry.update_rollout(
                    source, RolloutUpdate(state="canceled", configs=[]), obsolete
                )
        except Problem as problem:
            if problem.code in TRANSIENT_CODES:
                raise
            log.warning(
                "config_rollout_not_canceled", source=source, code=problem.code, detail=problem.detail
            )
        self._marked.pop(source, None)

    async def _run(self, summary: MapSummary, rollout: MapRollout) -> None:
        try:
            evidence = await rollout.run()
        except RegistryChangedError:
            self._on_end(summary, [], "")
        except Exception:  # one ConfigMap must not stop the operator
            log.exception("config_rollout_error", source=summary.source, remedy="the operator retries")
            await asyncio.sleep(map_rollout.RETRY_INTERVAL)
            self._on_end(summary, [], "")
        else:
            del self._running[summary.source]
            self._marked.pop(summary.source, None)
            self._on_end(summary, list(rollout.changes), evidence)
