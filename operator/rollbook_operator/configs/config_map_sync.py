"""Keeps the registry's configurations in sync with the labeled ConfigMaps.

Each reconciliation compares the ConfigMaps with what the registry holds and writes only the differences.
Because nothing depends on seeing a particular event, ConfigMaps need no finalizers, and restarting the
operator causes no writes.

The comparison uses digests. Content is read from the API server only for a ConfigMap that differs, and only
for a few ConfigMaps at a time. Long-lived state is kept per ConfigMap and per configuration in the registry,
but never per key that cannot be published, because nothing limits the number of such keys.
"""

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

import structlog

from rollbook import events
from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook_common.program.pacing import Pacer
from rollbook_common.program.problems import suppress_problem
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.waiting import wait_for_event
from rollbook_common.rollouts.change import StagedChange, find_precedent
from rollbook_operator import retry
from rollbook_operator.concurrency import run_concurrently
from rollbook_operator.configs import map_rollout
from rollbook_operator.configs.core import config_map_parser
from rollbook_operator.configs.core.competing_config_maps import ConfigOwners, MapClaims, find_family
from rollbook_operator.configs.core.config_map_parser import (
    MAX_REPORTED_PROBLEMS,
    DesiredConfig,
    MapSummary,
    ParsedMap,
    ProblemList,
)
from rollbook_operator.configs.staged_rollouts import StagedRollouts
from rollbook_operator.core.config_source_field import parse_source
from rollbook_operator.core.registry_errors import TRANSIENT_CODES, OtherClusterError
from rollbook_operator.core.resource_kinds import ResourceName
from rollbook_operator.kube_clients.event_recorder import EventRecorder, ObjectReference
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.registry_client import RegistryClient
lazy from rollbook_common.configs.syntax import describe_breakage

log = structlog.get_logger("rollbook.operator")

PUBLISHED: Final = "ConfigPublished"
NOT_PUBLISHED: Final = "ConfigNotPublished"

ROUND_PAUSE: Final = 0.1
"""Minimum seconds between reconciliations, so that a burst of changes is handled in a few batches."""

DELETION_DELAY: Final = 5.0
"""Seconds to wait before deleting a configuration whose ConfigMap is gone.

Some tools replace a ConfigMap by deleting and recreating it. Without the delay, clients would discard their
copy of the configuration in between.
"""

MIN_REMOVALS: Final = 5

FAILURES_BEFORE_REPORT: Final = 3
"""Consecutive failed reconciliations after which the ConfigMaps that are waiting receive an Event."""

MAX_CONCURRENT_MAPS: Final = 4
"""Maximum number of ConfigMaps whose content one pass holds in memory. At most two passes run at a time."""

MANY_KEYS: Final = 1000
"""ConfigMaps with more keys than this are published one at a time, since each key takes about a kilobyte."""

MAX_NAMED_CONFIGS: Final = 20
"""Maximum number of data IDs that an Event lists."""


@dataclasses.dataclass
class _Attempt:
    """The result of publishing a ConfigMap's content.

    Attributes:
        digest: The resulting state of the configurations that the ConfigMap was allowed to publish. Until
            this state or the ConfigMap changes, there is no reason to read the content again.
        limit_errors: The number of writes that were rejected because the registry is full.
    """

    summary: MapSummary
    digest: bytes = b""
    refusals: ProblemList = dataclasses.field(default_factory=ProblemList)
    limit_errors: int = 0


class ConfigPublisher:
    """Publishes, updates, and deletes configurations to match their ConfigMaps.

    Args:
        admin_namespace: The Kubernetes namespace whose ConfigMaps can transfer any configuration.
        interval: Seconds between full reconciliations, which run even if nothing has changed.
        max_removal_share: Maximum fraction of the published configurations that can be deleted in one
            interval without a deletion event for their ConfigMaps. This limits the damage if the API server
            loses its data.
    """

    def __init__(
        self,
        registry_client: RegistryClient,
        event_recorder: EventRecorder,
        metrics: OperatorMetrics,
        *,
        fetch_map: Callable[[ResourceName], Awaitable[ParsedMap | None]],
        admin_namespace: str,
        interval: float,
        max_removal_share: float,
        pods: map_rollout.PodKnowledge,
    ) -> None:
        self._registry_client = registry_client
        self._event_recorder = event_recorder
        self._metrics = metrics
        self._interval = interval
        self._max_removal_share = max_removal_share
        self._fetch_map = fetch_map
        self._owners = ConfigOwners(admin_namespace)
        self._rollouts = StagedRollouts(
            registry_client,
            pods=pods,
            record_event=self._report_rollout,
            on_end=self._handle_rollout_end,
        )
        self._map_changes = 0
        self._is_complete = False
        self._changed = asyncio.Event()
        self._is_stale = True
        self._needs_full_pass = True
        self._changed_maps: set[ResourceName] = set()
        self._waiting_maps: set[ResourceName] = set()
        """The ConfigMaps whose latest change may not have reached the registry yet."""
        self._in_progress: dict[asyncio.Event, set[ConfigKey]] = {}
        """The keys of each ConfigMap that is being published, with an event that is set when it is done."""
        self._pacer = Pacer()
        self._attempts: dict[ResourceName, _Attempt] = {}
        self._served: dict[ResourceName, bytes] = {}
        """For each ConfigMap, its digest when the registry was last seen serving all of its content.

        Starting a rollout discards the digest. Otherwise, a revert just after the promotion would look like
        data loss, and would be republished without the checks that apply to a rollback.
        """
        self._ended_sources: set[str] = set()
        """Sources whose ConfigMaps were seen being deleted, and are therefore exempt from the removal limit.
        """
        self._surplus_since: dict[ConfigKey, float] = {}
        """The time at which each configuration that is pending deletion lost its ConfigMap."""
        self._removals_left = 0
        self._is_new_interval = True
        self._reported: dict[ResourceName, tuple[str, ProblemList]] = {}
        """The UID of each ConfigMap that has problems, and the problems that have been reported in Events."""
        self._superseded_reported_at: dict[str, float] = {}

    # --- input -----------------------------------------------------------------------------------------

    def observe_map(self, name: ResourceName, found: MapSummary | None) -> None:
        """Record a ConfigMap's current state, or ``None`` if it was deleted or is no longer published."""
        before = self._owners.maps.get(name)
        if found == before:
            return
        self._owners.set_map(name, found)
        if found is not None:
            self._changed_maps.add(name)
            self._waiting_maps.add(name)
        elif before is not None:
            self._ended_sources.add(before.source)
        is_generated = find_family(name) != name
        if is_generated or any(each is not None and each.transfer_to for each in (before, found)):
            self._needs_full_pass = True
        self._map_changes += 1
        self._changed.set()

    def replace_maps(self, found: Mapping[ResourceName, MapSummary]) -> None:
        """Replace the known ConfigMaps with the result of a full list."""
        if found != self._owners.maps or not self._is_complete:
            for name in self._owners.maps.keys() | found.keys():
                if self._is_complete and found.get(name) != self._owners.maps.get(name):
                    self._waiting_maps.add(name)
                self._owners.set_map(name, found.get(name))
            self._is_complete = self._needs_full_pass = True
            self._map_changes += 1
            self._changed.set()

    def handle_session_event(self, event: events.Event) -> None:
        if isinstance(event, events.Connected):
            self._compare_again()  # this may be a different registry, or one that has lost its data

    def _handle_rollout_end(self, summary: MapSummary, promoted: list[ConfigKey], evidence: str) -> None:
        self._report_published(summary, promoted, evidence)
        self._attempts.pop(summary.name, None)
        self._compare_again()

    def _compare_again(self) -> None:
        """Schedule a reconciliation that first rereads the registry."""
        self._is_stale = True
        self._changed.set()

    # --- reconciliation --------------------------------------------------------------------------------

    async def publish_changes(self) -> None:
        """Reconcile after every change, and at least once per interval."""
        with contextlib.closing(self._rollouts):
            await self._reconcile_repeatedly()

    async def _reconcile_repeatedly(self) -> None:
        failures, compared_at = 0, time.monotonic()
        while True:
            await self._wait_for_change(failures, compared_at)
            if time.monotonic() - compared_at >= self._interval:
                compared_at = time.monotonic()
                self._is_stale = True
                self._is_new_interval = True
            try:
                await self._reconcile()
                failures = 0
            except OtherClusterError as refusal:
                self._is_stale = True
                failures += 1
                self._waiting_maps.update(self._owners.maps)
                self._report_outage(failures, refusal.detail)
            except Problem as problem:
                self._is_stale = True
                failures += 1
                log.warning(
                    "configs_not_published",
                    code=problem.code,
                    detail=problem.detail,
                    remedy="check the registry and its store with `rollbook doctor`; the operator retries",
                )
                self._report_outage(failures, f"the registry is unavailable ({problem.code})")
            except retry.API_ERRORS as error:
                self._is_stale = True
                failures += 1
                log.warning(
                    "config_map_not_read",
                    attempt=failures,
                    error=str(error) or repr(error),
                    remedy="check the Kubernetes API server; the operator retries",
                )
                self._metrics.retries.labels("list").inc()
                self._report_outage(failures, "the operator cannot read from the Kubernetes API server")
            await asyncio.sleep(ROUND_PAUSE)

    async def _wait_for_change(self, failures: int, compared_at: float) -> None:
        now = time.monotonic()
        due = [compared_at + self._interval]
        if failures:
            due.append(now + retry.retry_delay(failures))
        else:
            due.extend(since + DELETION_DELAY for since in self._surplus_since.values())
        delay = max(0.0, min(due) - now)
        await wait_for_event(self._changed, delay)
        self._changed.clear()

    async def _reconcile(self) -> None:
        owners = self._owners
        if self._is_stale:
            await self._read_registry()
        if owners.update_released():
            self._needs_full_pass = True  # another ConfigMap may be waiting for a released configuration
        if self._needs_full_pass:
            self._needs_full_pass = False
            self._changed_maps.update(owners.maps)
        main_pass = asyncio.create_task(self._sync_changed_maps())
        try:
            # A pass can take minutes, so publish the changes that arrive in the meantime alongside it.
            while not (await asyncio.wait([main_pass], timeout=ROUND_PAUSE))[0]:
                await self._sync_changed_maps()
            await main_pass
        finally:
            main_pass.cancel()
            await asyncio.gather(main_pass, return_exceptions=True)
        current = {summary.name for summary in owners.list_current_maps()}
        self._attempts = {name: each for name, each in self._attempts.items() if name in current}
        self._served = {name: each for name, each in self._served.items() if name in current}
        self._report_superseded()
        self._metrics.configs.labels("true").set(len(owners.published))
        self._count_problems()
        if self._is_complete:
            await self._end_obsolete_rollouts()
            await run_concurrently(self._surplus_deletions())

    async def _end_obsolete_rollouts(self) -> None:
        await self._rollouts.end_all_except({summary.source for summary in self._owners.list_current_maps()})

    async def _read_registry(self) -> None:
        self._is_stale = False  # clear before reading, because a reconnect may set it again
        published = await self._registry_client.read_published_configs()
        await self._rollouts.read_registry()
        self._owners.replace_published(published)
        self._needs_full_pass = True
        # Retry the rejected writes, because the registry's content, limits, or rules may have changed.
        self._attempts = {name: each for name, each in self._attempts.items() if not each.refusals.count}
        self._ended_sources &= {config.source for config in published.values()}
        if self._is_new_interval:
            self._is_new_interval = False
            self._removals_left = max(MIN_REMOVALS, int(len(published) * self._max_removal_share))

    async def _sync_changed_maps(self) -> None:
        """Start with the oldest ConfigMap, which thereby wins any configuration that has no owner yet."""
        maps = self._owners.maps
        names = sorted((name for name in self._changed_maps if name in maps), key=lambda n: maps[n].order)
        self._changed_maps.clear()
        await run_concurrently((functools.partial(self._sync_map, n) for n in names), MAX_CONCURRENT_MAPS)

    async def _sync_map(self, name: ResourceName) -> None:
        summary = self._owners.maps.get(name)
        if summary is None or name in self._owners.successors:
            self._waiting_maps.discard(name)
            self._reported.pop(name, None)
            return
        # ConfigMaps that share a key take turns, so that each sees what the previous one has published.
        keys, done = set(summary.list_valid_keys()), asyncio.Event()
        earlier = [
            event
            for event, others in self._in_progress.items()
            if min(len(keys), len(others)) > MANY_KEYS or not keys.isdisjoint(others)
        ]
        self._in_progress[done] = keys
        try:
            await self._pacer.pause_if_due()  # a pass that finds no differences would otherwise never yield
            for event in earlier:
                await event.wait()
            await self._publish_differences(summary)
            if self._owners.maps.get(name) == summary:
                self._waiting_maps.discard(name)
        finally:
            del self._in_progress[done]
            done.set()

    async def _publish_differences(self, summary: MapSummary) -> None:
        claims = self._owners.find_claims(summary)
        allowed, conflicts = claims.resolve()
        digest = self._owners.digest_published(allowed)
        attempt = self._attempts.get(summary.name)
        if attempt is None or (attempt.summary, attempt.digest) != (summary, digest):
            self._attempts.pop(summary.name, None)
            attempt = _Attempt(summary)
            if allowed and digest != summary.digest:
                self._waiting_maps.add(summary.name)
                current = await self._fetch_map(summary.name)
                if current is None or current.summary.uid != summary.uid:
                    return  # the watch is about to report the deletion
                # The content can be newer than the summary. Publish it anyway, so that a ConfigMap that
                # changes all the time is not starved.
                attempt = _Attempt(current.summary)
                if self._is_complete and find_family(summary.name) != summary.name:
                    # End obsolete rollouts before publishing, because another generation of this ConfigMap
                    # can cancel its rollout only while it still owns the configurations.
                    await self._end_obsolete_rollouts()
                await self._publish_or_stage(allowed, current=current, claims=claims, attempt=attempt)
                allowed, conflicts = claims.resolve()
                attempt.digest = self._owners.digest_published(allowed)
                self._attempts[summary.name] = attempt
            else:
                if summary.source in self._rollouts:
                    # The rollout may have been promoted even though the response has not arrived yet.
                    self._compare_again()
                await self._rollouts.end(summary.source)
        # A stale view of the registry may predate a promotion, so it does not prove what is being served.
        if summary.digest in {digest, attempt.digest} and not self._is_stale:
            self._served[summary.name] = summary.digest
        self._report_problems(summary, (summary.problems, conflicts, attempt.refusals))

    async def _publish_or_stage(
        self, keys: Sequence[ConfigKey], *, current: ParsedMap, claims: MapClaims, attempt: _Attempt
    ) -> None:
        """Start a rollout for the keys whose content changes, and publish the others."""
        summary = current.summary
        # Content that was already served can be missing only after a restore or data loss, so republish it
        # without a rollout.
        settings = None if self._served.get(summary.name) == summary.digest else summary.rollout
        staged, refused = {}, set()
        if settings is None:
            self._rollouts.interrupt(summary.source)
        else:
            for key in keys:
                try:
                    if change := await self._find_staged_change(key, current, claims):
                        staged[key] = change
                except Problem as problem:
                    if problem.code in TRANSIENT_CODES:
                        raise
                    attempt.refusals.add(config_map_parser.describe_problem(problem))
                    refused.add(key)
            # Files can depend on each other, so one invalid value holds back the changes to the others.
            invalid = set(summary.list_all_keys()).difference(current.configs) & self._owners.published.keys()
            if invalid and not settings.problem:
                settings = settings._replace(problem=f"the new value of {min(invalid).data_id} is invalid")
            if not settings.problem and await self._rollouts.can_skip(summary.source, staged):
                staged = {}
        if summary.rollout is None or not summary.rollout.problem:
            others = [key for key in keys if key not in staged and key not in refused]
            await self._publish_keys(others, current=current, claims=claims, attempt=attempt)
        if settings is not None and staged:
            self._served.pop(summary.name, None)
            await self._rollouts.start(summary, settings, staged)
        else:
            await self._rollouts.end(summary.source)

    async def _find_staged_change(
        self, key: ConfigKey, current: ParsedMap, claims: MapClaims
    ) -> StagedChange | None:
        """Return the change to a key, after making sure that the ConfigMap manages its previous content."""
        summary, desired = current.summary, current.configs.get(key)
        published = self._owners.published.get(key)
        if desired is None or (published is not None and published.md5 == desired.published.md5):
            return None
        stored = await self._registry_client.read_content(key)
        if stored is not None and published is None and not summary.overwrite:
            # Without the overwrite annotation, a ConfigMap cannot replace content that it did not publish.
            return None
        previous = stored or self._rollouts.find_previous(summary.source, key)
        if previous is None and published is None:
            previous = await self._registry_client.read_kept_content(key)
        if previous == desired.content:
            return None
        if previous is None:
            await self._look_up_owner(key)
        elif stored is None or published is None or published.source != summary.source:
            # The registry has lost or deleted the previous content, or the ConfigMap is taking it over.
            self._rollouts.interrupt(summary.source)
            kept = DesiredConfig(previous, desired.published._replace(md5=compute_md5(previous)))
            await self._publish(key, kept, claims, overwrite=summary.overwrite)
        if claims.find_conflict(key):
            return None
        precedent = find_precedent(desired.published.md5, await self._registry_client.read_history(key))
        contents = desired.content, previous or b""
        error = await asyncio.to_thread(describe_breakage, key.data_id, desired.published.type, *contents)
        return StagedChange(*contents, precedent, error)

    async def _look_up_owner(self, key: ConfigKey) -> None:
        if not self._owners.find_owner(key) and (source := await self._registry_client.read_last_source(key)):
            self._owners.remember_owner(key, source)

    async def _publish_keys(
        self, keys: Iterable[ConfigKey], *, current: ParsedMap, claims: MapClaims, attempt: _Attempt
    ) -> None:
        published = self._owners.published
        changed = [
            key
            for key in keys
            if key in current.configs and published.get(key) != current.configs[key].published
        ]
        errors: dict[ConfigKey, str] = {}

        async def publish(key: ConfigKey) -> None:
            if attempt.limit_errors >= MAX_REPORTED_PROBLEMS and key not in published:
                attempt.refusals.count += 1  # the registry is full, so do not send thousands more
                return
            try:
                await self._publish(key, current.configs[key], claims, overwrite=current.summary.overwrite)
            except Problem as problem:
                if problem.code in TRANSIENT_CODES:
                    raise
                attempt.limit_errors += problem.code == "limit_reached"
                errors[key] = config_map_parser.describe_problem(problem)

        try:
            await run_concurrently(functools.partial(publish, key) for key in changed)
        finally:
            written = [key for key in changed if published.get(key) == current.configs[key].published]
            unverified = "nothing was verified, because the change needed no rollout"
            self._report_published(current.summary, written, unverified if current.summary.rollout else "")
        for key in sorted(errors):  # in a stable order, so that a retry does not report different problems
            attempt.refusals.add(errors[key])

    async def _publish(
        self, key: ConfigKey, config: DesiredConfig, claims: MapClaims, *, overwrite: bool
    ) -> None:
        owners = self._owners
        await self._look_up_owner(key)
        if claims.find_conflict(key):
            return
        if preconditions := owners.list_preconditions(key, config.published.md5, overwrite=overwrite):
            await self._take_over(key, config, preconditions)
        else:
            await self._registry_client.publish_config(key, config.content, config.published)
        previous_owner = owners.find_owner(key)
        owners.record_publication(key, config.published)
        if previous_owner not in {"", config.published.source}:
            log.info(
                "config_owner_changed", key=str(key), before=previous_owner, source=config.published.source
            )
            self._needs_full_pass = True  # the other claimants have a new owner to report
            self._changed.set()

    async def _take_over(self, key: ConfigKey, config: DesiredConfig, preconditions: Iterable[str]) -> None:
        """Publish a configuration that no ConfigMap manages, unless it already exists with other content."""
        for replaced_md5 in preconditions:
            with suppress_problem("precondition_failed"):
                await self._registry_client.publish_config(
                    key, config.content, config.published, replaced_md5=replaced_md5
                )
                return
        raise Problem(
            "precondition_failed",
            f"{key} already exists with different content that was not published from a ConfigMap; "
            f'delete it first, or annotate the ConfigMap with {config_map_parser.OVERWRITE}: "true"',
        )

    def _surplus_deletions(self) -> Iterable[Callable[[], Awaitable[None]]]:
        known_sources = {each.source for each in self._owners.maps.values()} | self._ended_sources
        # The previous content may depend on a removed key, so it stays until the rollout has been promoted.
        staging = {
            find_family(name) for name, each in self._owners.maps.items() if each.source in self._rollouts
        }
        surplus = {
            key: source
            for key, source in self._owners.find_surplus().items()
            if find_family(parse_source(source)) not in staging
        }
        unseen = [key for key, source in surplus.items() if source not in known_sources]
        held_back = set(unseen[self._removals_left :])
        now = time.monotonic()
        waiting = {key: self._surplus_since.get(key, now) for key in surplus if key not in held_back}
        due = {key for key, since in waiting.items() if now >= since + DELETION_DELAY}
        self._removals_left -= len(due.intersection(unseen))
        self._surplus_since = {key: since for key, since in waiting.items() if key not in due}
        if held_back:
            log.warning(
                "config_deletions_delayed",
                configs=len(held_back),
                interval=self._interval,
                effect="many ConfigMaps disappeared without delete events, so their configurations are "
                "deleted in batches (--max-removal-share)",
                remedy="verify that the Kubernetes API server has not lost data",
            )
        return [functools.partial(self._delete, key, surplus[key], self._map_changes) for key in due]

    async def _delete(self, key: ConfigKey, source: str, map_changes: int) -> None:
        if map_changes != self._map_changes:
            self._surplus_since[key] = 0.0  # a ConfigMap changed, so recheck, then delete without delay
            return
        try:
            await self._registry_client.delete_config(key, source)
        except Problem as problem:
            if problem.code in TRANSIENT_CODES:
                raise
            log.warning("config_not_deleted", key=str(key), code=problem.code, detail=problem.detail)
            return
        self._owners.record_deletion(key)
        log.info("config_deleted", key=str(key), source=source)

    # --- events ----------------------------------------------------------------------------------------

    def _report_published(self, summary: MapSummary, keys: Sequence[ConfigKey], evidence: str) -> None:
        if keys:
            names = ", ".join(key.data_id for key in keys[:MAX_NAMED_CONFIGS])
            if len(keys) > MAX_NAMED_CONFIGS:
                names += f", and {len(keys) - MAX_NAMED_CONFIGS} more"
            note = f"published {names} to {keys[0].namespace}/{keys[0].group}"
            self._record_event(
                summary, PUBLISHED, f"{note}; {evidence}" if evidence else note, is_warning=False
            )

    def _report_superseded(self) -> None:
        """Keep an Event on each superseded ConfigMap that explains how to roll back to it.

        Applying an earlier generation again changes nothing in Kubernetes. The operator cannot detect such an
        attempt, so the Event must already be there.
        """
        now, earlier = time.monotonic(), self._superseded_reported_at
        self._superseded_reported_at = {}
        for name, successor in self._owners.successors.items():
            summary = self._owners.maps[name]
            reported_at = earlier.get(summary.uid)
            if reported_at is None or now - reported_at >= map_rollout.REPEAT_AFTER:
                reported_at = now
                command = format_command(t"kubectl delete configmap {name.name}", namespace=name.namespace)
                note = (
                    f"superseded by a newer generation, {successor.source}; to go back to this generation, "
                    f"run `{command}` and apply it again"
                )
                self._record_event(summary, NOT_PUBLISHED, note, is_warning=True)
            self._superseded_reported_at[summary.uid] = reported_at

    def _report_rollout(self, summary: MapSummary, reason: str, note: str) -> None:
        self._record_event(summary, reason, note, is_warning=reason == map_rollout.FAILED)

    def _report_outage(self, failures: int, cause: str) -> None:
        if failures >= FAILURES_BEFORE_REPORT:
            problems = ProblemList([f"the latest change has not been published yet, because {cause}"], 1)
            for name in self._waiting_maps & self._owners.maps.keys():
                self._report_problems(self._owners.maps[name], [problems])
            self._count_problems()

    def _count_problems(self) -> None:
        self._waiting_maps &= self._owners.maps.keys()
        self._reported = {name: each for name, each in self._reported.items() if name in self._owners.maps}
        self._metrics.configs.labels("false").set(sum(each.count for _, each in self._reported.values()))

    def _report_problems(self, summary: MapSummary, found: Sequence[ProblemList]) -> None:
        """Record an Event for each problem that has not been reported yet."""
        problems = ProblemList([note for each in found for note in each.notes], sum(p.count for p in found))
        if omitted := problems.count - len(problems.notes):
            problems.notes.append(f"{omitted} more keys or annotations have problems that are not shown")
        uid, reported = self._reported.pop(summary.name, ("", ProblemList()))
        for note in dict.fromkeys(problems.notes):
            if uid != summary.uid or note not in reported.notes:
                self._record_event(summary, NOT_PUBLISHED, note, is_warning=True)
        if problems.count:
            self._reported[summary.name] = summary.uid, problems

    def _record_event(self, regarding: MapSummary, reason: str, note: str, *, is_warning: bool) -> None:
        reference = ObjectReference("v1", "ConfigMap", *regarding.name, regarding.uid)
        self._event_recorder.record_event(reference, reason=reason, note=note, is_warning=is_warning)
