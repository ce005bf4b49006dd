"""Implements ``rollbook config wait``, which waits until the operator has published a ConfigMap.

The command needs the manifest, because right after ``kubectl apply`` the registry cannot tell a change that
the operator has not seen yet from no change at all.
"""

import asyncio
import itertools
import time
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from rollbook.model.config_responses import ROLLOUT_FAILED, ConfigHistory, ConfigInfo
from rollbook.model.configs import ConfigKey, compute_md5, guess_config_type
from rollbook.model.identifiers import DEFAULT_GROUP
from rollbook.model.records import KUBERNETES_NAMESPACE_HEADER
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import check_text
from rollbook_cli.configs.kept_clients import warn_of_all_kept_clients
from rollbook_cli.connection.api_client import ApiClient, RefusedError, UnreachableError
from rollbook_cli.manifests.file_loading import read_documents
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.rollout_updates import RolloutPage
from rollbook_common.kubernetes.namespace_registration_rules import KUBERNETES_NAMESPACE_REGEX
from rollbook_common.kubernetes.pod_service_and_ports import GROUP, NAMESPACE
from rollbook_common.program.terminal_output import make_visible
from rollbook_common.rollouts.settings import (
    CONFIG_TAGS,
    CONFIG_TYPE,
    PUBLISH_LABEL,
    ROLLOUT_STEPS,
    SOURCE_PREFIX,
    compute_revision,
)
from rollbook_common.settings.declarations import option_type

POLL_INTERVAL: Final = 1.0


class _Metadata(msgspec.Struct):
    name: str
    namespace: str = ""
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _ConfigMap(msgspec.Struct):
    metadata: _Metadata
    data: dict[str, str] | None = None
    binary_data: dict[str, str] | None = msgspec.field(default=None, name="binaryData")

    @property
    def source(self) -> str:
        return f"{SOURCE_PREFIX}{self.metadata.namespace}/{self.metadata.name}"


def _read_config_maps(file: str) -> list[_ConfigMap]:
    values: list[Any] = [document.value for document in read_documents(Path(file))]
    found = []
    for value in values:
        if not isinstance(value, dict) or value.get("kind") != "ConfigMap":
            continue
        try:
            config_map = msgspec.convert(value, _ConfigMap)
        except msgspec.ValidationError as error:
            raise click.UsageError(f"invalid ConfigMap in {file}: {error}") from None
        label = (config_map.metadata.labels or {}).get(PUBLISH_LABEL)
        if label is None or label.lower() == "false":
            continue
        if not config_map.metadata.namespace:
            raise click.UsageError(
                f"the ConfigMap {config_map.metadata.name} has no metadata.namespace; add it, or pass the "
                "output of `kubectl get -f FILE -o yaml`"
            )
        if not KUBERNETES_NAMESPACE_REGEX.fullmatch(config_map.metadata.namespace):
            raise click.UsageError(
                f"the ConfigMap {config_map.metadata.name} has an invalid metadata.namespace"
            )
        if config_map.binary_data or not config_map.data:
            fault = "has binaryData, which is never published" if config_map.binary_data else "has no data"
            raise click.UsageError(f"the ConfigMap {config_map.metadata.name} {fault}")
        for name, text in config_map.data.items():
            check_text(text.encode(errors="replace"), name)  # The operator would never publish it.
        found.append(config_map)
    if not found:
        raise click.UsageError(f"{file} contains no ConfigMap with the label {PUBLISH_LABEL}")
    return found


class _Wait:
    def __init__(self, config_map: _ConfigMap) -> None:
        self._source, self._data = config_map.source, config_map.data or {}
        self._annotations = config_map.metadata.annotations or {}
        self._revision = compute_revision(self._data, self._annotations)
        self._has_started = False
        self._kubernetes_namespace = config_map.metadata.namespace
        self._default_namespace = ""
        self.configs: list[ConfigInfo] = []

    async def fetch_configs(self, api: ApiClient) -> list[ConfigInfo]:
        """List the ConfigMap's configurations, including the new keys that exist only in its rollout."""
        headers = {KUBERNETES_NAMESPACE_HEADER: self._kubernetes_namespace}
        rollouts = await api.send_json("GET", "/config-rollouts", RolloutPage, headers=headers, scoped=False)
        self._default_namespace = rollouts.default_namespace
        new_keys = [each for each in rollouts.configs if not each.md5]
        return await api.list_configs({"source": self._source}) + new_keys

    def _has_attributes(self, config: ConfigInfo) -> bool:
        """Return whether a configuration has the attributes that the annotations specify."""
        given = {name: value.strip() for name, value in self._annotations.items()}
        tags = {tag.strip() for tag in given.get(CONFIG_TAGS, "").split(",")} - {""}
        return (
            config.namespace == (given.get(NAMESPACE) or self._default_namespace)
            and config.group == (given.get(GROUP) or DEFAULT_GROUP)
            and config.type == (given.get(CONFIG_TYPE, "").lower() or guess_config_type(config.data_id))
            and set(config.tags) == tags
        )

    async def fetch_evidence(self, api: ApiClient) -> str:
        """Return the evidence from the latest rollout, which the operator stores in the version's note."""
        if ROLLOUT_STEPS not in self._annotations:
            return ""
        latest = max(self.configs, key=lambda config: config.changed_at)
        path, scope = config_url_path(latest.data_id), {"namespace": latest.namespace, "group": latest.group}
        history = await api.fetch_json(f"{path}/history", ConfigHistory, query=scope)
        # The note may be on an earlier version with the same content, because a change to the type or the
        # tags is published separately after the promotion.
        versions = itertools.takewhile(lambda version: version.md5 == latest.md5, history.versions)
        return next((version.note for version in versions if version.note), "nothing was verified")

    def find_delay(self, configs: list[ConfigInfo]) -> str:
        """Return what the ConfigMap is waiting for, or an empty string. Raise an error if it has failed."""
        own = self.configs = [config for config in configs if config.source == self._source]
        statuses = [config.rollout for config in own if config.rollout is not None]
        for status in statuses:
            if status.revision == self._revision:
                if status.state == ROLLOUT_FAILED:
                    raise click.ClickException(f"{self._source}: rollout {make_visible(status.describe())}")
                self._has_started = True
                return f"rollout {status.describe()}"
        published = {(config.data_id, config.md5) for config in own if self._has_attributes(config)}
        missing = [n for n, text in self._data.items() if (n, compute_md5(text.encode())) not in published]
        if statuses and self._has_started:
            if missing:
                raise click.ClickException(f"{self._source}: a newer change has replaced this rollout")
            return ""
        # While other content is being rolled out, some clients have not returned to this content yet.
        missing += [
            c.data_id for c in own if c.rollout or c.data_id not in self._data or not self._has_attributes(c)
        ]
        return f"waiting for the operator to update {', '.join(sorted({*missing}))}" if missing else ""


@api_command("wait")
@click.option(
    "--filename",
    "-f",
    "file",
    required=True,
    metavar="FILE",
    help="Kubernetes manifests that contain the ConfigMaps, or '-' for standard input.",
)
@click.option(
    "--timeout",
    default=3600.0,
    show_default="1h",
    type=option_type(float, unit="s", minimum=0),
    help="Maximum time to wait.",
)
async def wait_for_config_maps(api: ApiClient, file: str, timeout: float) -> None:
    """Wait until ConfigMaps have been published.

    Waits until the content of each labeled ConfigMap in FILE is the regular version, and prints what a staged
    rollout has verified. Exits with 1 if the rollout fails or the time runs out.
    """
    waiting = {config_map.source: _Wait(config_map) for config_map in _read_config_maps(file)}
    deadline, has_connected = time.monotonic() + timeout, False
    shown: dict[str, str] = {}
    while True:
        for source, wait in list(waiting.items()):
            try:
                delay = wait.find_delay(await wait.fetch_configs(api))
                evidence = "" if delay else await wait.fetch_evidence(api)
            except (UnreachableError, RefusedError) as error:
                # The registry may restart during a rollout, but a wrong address must fail quickly.
                is_temporary = isinstance(error, UnreachableError) or error.code in {
                    "store_unavailable",
                    "not_ready",
                }
                if not (has_connected and is_temporary):
                    raise
                delay, evidence = error.message, ""
            has_connected = True
            if shown.get(source) != delay:
                click.echo(
                    make_visible(f"{source}: {delay or 'published'}{'; ' if evidence else ''}{evidence}")
                )
            shown[source] = delay
            if not delay:
                del waiting[source]
                await warn_of_all_kept_clients(
                    api, {ConfigKey(c.namespace, c.group, c.data_id) for c in wait.configs}
                )
        if not waiting:
            return
        if time.monotonic() >= deadline:
            raise click.ClickException(
                f"timed out waiting for {', '.join(waiting)}; `kubectl describe configmap` shows its Events"
            )
        await asyncio.sleep(POLL_INTERVAL)
