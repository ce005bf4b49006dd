"""Tracks the configurations that a client's callers are watching.

Callers that watch the same configuration share one subscription and one parsed value. The subscription is
reference-counted and ends when the last caller stops using it.
"""

import logging
from collections.abc import Callable

from rollbook import events, protocol
from rollbook._last_valid_config import SharedConfig, is_temporary
from rollbook._session.core.state import SessionState
from rollbook.errors import Problem
from rollbook.model.config_versions import ConfigRef, ConfigVersion
from rollbook.model.limits import MAX_REPORTED_CONFIGS

log = logging.getLogger("rollbook.client")


class ConfigTable:
    """Connects the session's configuration views to the callers that use them.

    Args:
        schedule_retry: Called when the registry rejects a configuration subscription.
        report: Tells the registry which configurations the application cannot use.
    """

    def __init__(
        self,
        session: SessionState,
        schedule_retry: Callable[[], None],
        report: Callable[[list[protocol.ConfigDelivery]], None],
    ) -> None:
        self._report = report
        self._unparsable: dict[ConfigRef, protocol.ConfigDelivery] = {}
        self._session = session
        self._schedule_retry = schedule_retry
        self._configs: dict[ConfigRef, SharedConfig] = {}

    def get_or_add(self, config: ConfigRef, known: ConfigVersion | None = None) -> SharedConfig:
        shared = self._configs.get(config)
        if shared is None:
            shared = self._configs[config] = SharedConfig(
                self._session.config_watches.follow_config(config, known)
            )
            shared.parsed.on_parsed = lambda invalid: self._set_unparsable(config, invalid)
        return shared

    def unfollow(self, config: ConfigRef) -> None:
        shared = self._configs.get(config)
        if shared is not None:
            shared.is_followed = False
            self.end_if_unused(config)

    def end_if_unused(self, config: ConfigRef) -> None:
        shared = self._configs.get(config)
        if shared is not None and not (shared.users or shared.is_followed):
            del self._configs[config]
            shared.parsed.on_parsed = lambda _: None
            self._set_unparsable(config, None)
            self._session.config_watches.unfollow_config(config)
            shared.end_notifications(Problem("not_followed", f"the subscription to {config} has ended"))

    def end_all(self, problem: Problem) -> None:
        for shared in self._configs.values():
            shared.end_notifications(problem)

    def refresh_refused(self) -> None:
        for config, shared in self._configs.items():
            if shared.view.problem is not None:
                self._session.config_watches.refresh_config(config)

    def _set_unparsable(self, config: ConfigRef, version: ConfigVersion | None) -> None:
        was_reported = self._unparsable.pop(config, None) is not None
        if version is not None:
            self._unparsable[config] = protocol.ConfigDelivery(
                **config.key._asdict(),
                tag=config.tag,
                md5=version.md5,
                state="reload_failed",
                reason=f"the SDK cannot parse the content as {version.format}",
            )
        if was_reported or version is not None:
            self._report(list(self._unparsable.values())[-MAX_REPORTED_CONFIGS:])

    def handle_config_event(
        self, event: events.ConfigChanged | events.ConfigConfirmed | events.ConfigRefused
    ) -> None:
        shared = self._configs.get(event.config)
        if shared is None:
            return
        match event:
            # Keep fallback versions only for `Client.config` blocks. Callers of `follow_config` usually read
            # the raw content, so old versions would waste memory.
            case events.ConfigChanged(_, old, _) if old is not None and shared.users:
                shared.parsed.add_replaced_version(old)
                # The application keeps its last valid value and stays healthy, so a rollout would not notice
                # invalid content unless the SDK reported it.
                if shared.parsed.is_used and shared.view.current is not None:
                    shared.parsed.parse_newest(shared.view.current)
            case events.ConfigRefused(config, problem):
                is_raised = shared.view.current is None and not shared.is_followed
                if not shared.is_refused and (is_temporary(problem) or not is_raised):
                    log.warning("not receiving updates for configuration %s: %s", config, problem.detail)
                self._schedule_retry()
        shared.is_refused = shared.view.problem is not None
        shared.notify_waiters()
