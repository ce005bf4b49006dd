"""The configurations that a client watches, and the sidecar's reports on their delivery."""

from rollbook import events, protocol
from rollbook._session.core.outbox import Outbox, PendingConfig
from rollbook.config_view import ConfigView
from rollbook.errors import Problem, problem_from_details
from rollbook.model.config_versions import ConfigRef, ConfigVersion


class ConfigWatches:
    """Keeps one view per watched configuration, and subscribes again on each new connection."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self.views: dict[ConfigRef, ConfigView] = {}
        self._config_ids: dict[ConfigRef, int] = {}
        self._config_status: tuple[list[protocol.ConfigDelivery], str] | None = None

    def follow_config(self, config: ConfigRef, known: ConfigVersion | None = None) -> ConfigView:
        """Subscribe to a configuration. ``known`` is a version cached by an earlier run of the process."""
        view = self.views.get(config)
        if view is None:
            view = self.views[config] = ConfigView(config, known)
            if self._outbox.is_connected:
                self._request_config(view)
        return view

    def unfollow_config(self, config: ConfigRef) -> None:
        if self.views.pop(config, None) is None:
            return
        self._outbox.pending.pop(self._config_ids.pop(config, 0), None)
        if self._outbox.is_connected:
            (namespace, group, data_id), tag = config
            self._outbox.frames.append(
                protocol.UnsubscribeConfig(namespace=namespace, group=group, data_id=data_id, tag=tag)
            )

    def refresh_config(self, config: ConfigRef) -> None:
        """Retry a configuration subscription that the registry rejected."""
        view = self.views.get(config)
        if view is not None and self._outbox.is_connected:
            self._request_config(view)

    def set_config_status(self, configs: list[protocol.ConfigDelivery], owner: str) -> None:
        """Report the state of the sidecar's files if it has changed, and again on each new connection."""
        if (configs, owner) != self._config_status:
            self._config_status = configs, owner
            self._send_config_status()

    def on_connected(self) -> None:
        # The status must precede the subscriptions, which would otherwise count as delivered for a moment.
        self._send_config_status()
        for config in self.views.values():
            self._request_config(config)

    def on_disconnected(self) -> None:
        self._config_ids.clear()
        for config in self.views.values():
            config.confirmed = False

    def on_config(self, frame: protocol.Config) -> None:
        config = ConfigRef(frame.config_key, frame.tag)
        view = self.views.get(config)
        if view is None:
            return
        self._outbox.pending.pop(self._config_ids.pop(config, 0), None)
        if frame.problem is not None:
            self.on_refused(config, problem_from_details(frame.problem))
            return
        old = view.current
        if frame.unconfirmed and old is not None:
            return  # The registry sends the current version once its store is available.
        if not view.apply_frame(frame):
            self._request_config(view, full=True)
            return
        new = view.current
        if new is None or (old is not None and old.md5 == new.md5):
            self._outbox.events.append(events.ConfigConfirmed(config))
            return
        (namespace, group, data_id), tag = config
        self._outbox.frames.append(
            protocol.AckConfig(namespace=namespace, group=group, data_id=data_id, tag=tag, md5=new.md5)
        )
        self._outbox.events.append(events.ConfigChanged(config, old, new))

    def on_refused(self, config: ConfigRef, problem: Problem) -> None:
        view = self.views.get(config)
        if view is not None:
            self._config_ids.pop(config, None)
            view.problem = problem
            view.confirmed = False
            self._outbox.events.append(events.ConfigRefused(config, problem))

    def _request_config(self, view: ConfigView, *, full: bool = False) -> None:
        """Subscribe to a configuration. Unless ``full`` is set, send the MD5 hash of the cached content."""
        (namespace, group, data_id), tag = view.ref
        self._outbox.pending.pop(self._config_ids.pop(view.ref, 0), None)
        id_ = self._config_ids[view.ref] = self._outbox.add_request(PendingConfig(view.ref))
        self._outbox.frames.append(
            protocol.SubscribeConfig(
                id=id_,
                namespace=namespace,
                group=group,
                data_id=data_id,
                tag=tag,
                md5="" if full else view.md5,
            )
        )

    def _send_config_status(self) -> None:
        if self._config_status is not None and self._outbox.is_connected:
            configs, owner = self._config_status
            self._outbox.frames.append(
                protocol.ConfigStatus(id=self._outbox.allocate_id(), configs=configs, owner=owner)
            )
