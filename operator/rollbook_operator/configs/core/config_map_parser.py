"""Determines which configurations a labeled ConfigMap defines.

Each key in a ConfigMap's ``data`` becomes one configuration. An invalid edit never deletes a configuration:
the last published version stays in place, and the problem is reported in an Event.

A ConfigMap can hold a megabyte of content in tens of thousands of keys, so the operator keeps only a
`MapSummary` of it, and reads the content again when there is something to publish. This module performs no
I/O.
"""

import base64
import binascii
import dataclasses
import difflib
import hashlib
import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from rollbook.errors import Problem, bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.config_details import check_config_details
from rollbook.model.configs import ConfigKey, compute_md5, guess_config_type, make_config_key
from rollbook.model.identifiers import DEFAULT_GROUP, check_config_group, check_namespace
from rollbook_common.kubernetes import pod_service_and_ports
from rollbook_common.kubernetes.namespace_registration_rules import (
    KUBERNETES_NAMESPACE_REGEX,
    NO_NAMESPACE_RULES,
    NamespaceRules,
)
from rollbook_common.rollouts.settings import (
    ACCEPTED_STEPS,
    CONFIG_TAGS,
    CONFIG_TYPE,
    DEFAULT_PAUSE,
    DEFAULT_TIMEOUT,
    MAX_PAUSE,
    REQUIRABLE_EVIDENCE,
    ROLLOUT_STEPS,
    RolloutOptions,
    compute_revision,
    parse_steps,
)
from rollbook_common.rollouts.settings import PUBLISH_LABEL as PUBLISH_LABEL  # noqa: PLC0414  # shared with the CLI
from rollbook_common.settings.parsing import ACCEPTED_BOOLEAN, parse_boolean, parse_duration
from rollbook_operator.core.config_source_field import SOURCE_PREFIX, PublishedConfig
from rollbook_operator.core.resource_kinds import ResourceName, precedence_key, resource_name

PREFIX: Final = "rollbook.io/"
TYPE: Final = CONFIG_TYPE
TAGS: Final = CONFIG_TAGS
OVERWRITE: Final = f"{PREFIX}config-overwrite"
TRANSFER_TO: Final = f"{PREFIX}config-transfer-to"
ROLLOUT_PAUSE: Final = f"{PREFIX}rollout-pause"
ROLLOUT_EVIDENCE: Final = f"{PREFIX}rollout-require-evidence"

KNOWN_ANNOTATIONS: Final = (
    pod_service_and_ports.NAMESPACE,
    pod_service_and_ports.GROUP,
    TYPE,
    TAGS,
    OVERWRITE,
    TRANSFER_TO,
    ROLLOUT_STEPS,
    ROLLOUT_PAUSE,
    ROLLOUT_EVIDENCE,
)

MAX_REPORTED_PROBLEMS: Final = 20
"""Maximum number of problems that are described for one ConfigMap. The rest are only counted."""


def compute_digest(configs: Iterable[tuple[ConfigKey, PublishedConfig | None]]) -> bytes:
    """Return a digest of the state of several configurations. ``None`` stands for a missing configuration."""
    digest = hashlib.sha256()
    for key, config in configs:
        digest.update(repr((*key, *(config or ()))).encode())
    return digest.digest()


class DesiredConfig(NamedTuple):
    content: bytes
    published: PublishedConfig

    def __repr__(self) -> str:
        return f"DesiredConfig({self.published})"  # the content may contain passwords


@dataclasses.dataclass
class ProblemList:
    """The first few problems of a ConfigMap, each of which is reported in an Event, and the total count."""

    notes: list[str] = dataclasses.field(default_factory=list)
    count: int = 0

    def add(self, note: str) -> None:
        self.count += 1
        if len(self.notes) < MAX_REPORTED_PROBLEMS:
            self.notes.append(note)


class RolloutSettings(NamedTuple):
    """How a change is staged. If there is a ``problem``, changes are held back until it is corrected.

    ``revision`` is the result of `compute_revision`.
    """

    revision: str
    options: RolloutOptions = RolloutOptions()
    problem: str = ""


@dataclasses.dataclass(frozen=True)
class MapSummary:
    """A ConfigMap that has the publish label, without its content.

    Attributes:
        order: Sort key for resolving conflicts. The ConfigMap that sorts first takes precedence.
        is_readable: ``False`` if the label or an annotation is invalid. In that case, everything that the
            ConfigMap has already published is kept.
        scope: The Rollbook namespace and the group of its configurations.
        overwrite: Whether it may replace different content that was not published from a ConfigMap.
        transfer_to: The Kubernetes namespace that may take over its configurations, if any.
        valid_ids: The data IDs that have valid values, as a compressed list.
        invalid_ids: The data IDs that have invalid values, whose last published versions are kept.
        digest: The result of `compute_digest` once all valid values have been published.
        rollout: The settings for staged rollouts, or ``None`` if changes are published immediately.
        resource_version: Orders the generations of a ConfigMap that were created within the same second.
    """

    name: ResourceName
    uid: str
    order: tuple[str, ResourceName]
    problems: ProblemList
    is_readable: bool = True
    scope: tuple[str, str] = ("", "")
    overwrite: bool = False
    transfer_to: str = ""
    valid_ids: bytes = b""
    invalid_ids: bytes = b""
    digest: bytes = b""
    rollout: RolloutSettings | None = None
    resource_version: str = dataclasses.field(default="", compare=False)

    @property
    def source(self) -> str:
        return f"{SOURCE_PREFIX}{self.name}"

    def list_valid_keys(self) -> list[ConfigKey]:
        return self._unpack_keys(self.valid_ids)

    def list_all_keys(self) -> list[ConfigKey]:
        return self._unpack_keys(self.valid_ids) + self._unpack_keys(self.invalid_ids)

    def _unpack_keys(self, packed: bytes) -> list[ConfigKey]:
        data_ids = zlib.decompress(packed).decode().split() if packed else ()
        return [ConfigKey(*self.scope, data_id) for data_id in data_ids]


def _pack_ids(keys: Iterable[ConfigKey]) -> bytes:
    text = " ".join(key.data_id for key in keys)
    return zlib.compress(text.encode()) if text else b""


class ParsedMap(NamedTuple):
    """A ConfigMap that has the publish label, with the configurations whose values are valid."""

    summary: MapSummary
    configs: Mapping[ConfigKey, DesiredConfig]

    @property
    def problems(self) -> tuple[str, ...]:
        return tuple(self.summary.problems.notes)


def parse_config_map(
    config_map: Mapping[str, Any], namespace_rules: NamespaceRules = NO_NAMESPACE_RULES
) -> ParsedMap | None:
    """Parse a ConfigMap. Return ``None`` if its publish label is missing or ``false``."""
    metadata = config_map["metadata"]
    name = resource_name(config_map)
    problems = ProblemList()
    version = metadata.get("resourceVersion", "")
    summary = MapSummary(
        name, metadata["uid"], precedence_key(config_map), problems, resource_version=version
    )
    label = (metadata.get("labels") or {}).get(PUBLISH_LABEL, "false")
    annotations = metadata.get("annotations") or {}
    try:
        if not _parse_flag("label", PUBLISH_LABEL, label):
            return None
        namespace = annotations.get(
            pod_service_and_ports.NAMESPACE, ""
        ).strip() or namespace_rules.default_registry_namespace(name.namespace)
        check_namespace(namespace, f"annotation {pod_service_and_ports.NAMESPACE}")
        group = annotations.get(pod_service_and_ports.GROUP, "").strip() or DEFAULT_GROUP
        check_config_group(group, f"annotation {pod_service_and_ports.GROUP}")
        given_type = annotations.get(TYPE, "").strip().lower()
        tags = tuple(tag.strip() for tag in annotations.get(TAGS, "").split(",") if tag.strip())
        check_config_details({"type": given_type or None, "tags": tags}, f"annotation {PREFIX}config-")
        overwrite = _parse_flag("annotation", OVERWRITE, annotations.get(OVERWRITE, "false"))
        transfer_to = _parse_transfer_target(annotations.get(TRANSFER_TO, ""))
    except Problem as problem:
        problems.add(problem.detail)
        return ParsedMap(dataclasses.replace(summary, is_readable=False), {})
    for annotation in annotations:
        if annotation.startswith(PREFIX) and annotation not in KNOWN_ANNOTATIONS:
            problems.add(f"unknown annotation {annotation}: expected one of {', '.join(KNOWN_ANNOTATIONS)}")
    configs: dict[ConfigKey, DesiredConfig] = {}
    invalid = []
    for data_id, text in (config_map.get("data") or {}).items():
        try:
            key = make_config_key(data_id, namespace=namespace, group=group)
            content = check_config_content(text.encode(), data_id)
        except Problem as problem:
            invalid.append(ConfigKey(namespace, group, data_id))
            # An empty value is the way to name a configuration in a transfer without publishing it.
            if text or not transfer_to:
                problems.add(problem.detail)
            continue
        config_type = given_type or guess_config_type(data_id)
        configs[key] = DesiredConfig(
            content, PublishedConfig(summary.source, compute_md5(content), config_type, tags)
        )
    for data_id, encoded in (config_map.get("binaryData") or {}).items():
        problems.add(_explain_binary(data_id, encoded))
        invalid.append(ConfigKey(namespace, group, data_id))
    rollout = _parse_rollout(annotations, config_map.get("data") or {})
    if rollout is not None and rollout.problem:
        problems.add(rollout.problem)
    summary = dataclasses.replace(
        summary,
        rollout=rollout,
        scope=(namespace, group),
        overwrite=overwrite,
        transfer_to=transfer_to,
        valid_ids=_pack_ids(configs),
        invalid_ids=_pack_ids(invalid),
        digest=compute_digest((key, config.published) for key, config in configs.items()),
    )
    return ParsedMap(summary, configs)


def _parse_rollout(annotations: Mapping[str, str], data: Mapping[str, str]) -> RolloutSettings | None:
    # A misspelled annotation must not turn a staged change into an immediate one.
    unknown = [name for name in annotations if name not in KNOWN_ANNOTATIONS]
    misspelled = difflib.get_close_matches(ROLLOUT_STEPS, unknown, n=1, cutoff=0.85)
    misspelled += [name for name in unknown if name.lower().startswith(f"{PREFIX}rollout")]
    if ROLLOUT_STEPS not in annotations and not misspelled:
        return None
    revision = compute_revision(data, annotations)
    if misspelled:
        expected = f"{ROLLOUT_STEPS}, {ROLLOUT_PAUSE}, or {ROLLOUT_EVIDENCE}"
        return RolloutSettings(revision, problem=f"unknown annotation {misspelled[0]}: expected {expected}")

    def reject(name: str, accepted: str) -> RolloutSettings:
        return RolloutSettings(
            revision, problem=bad_value(f"annotation {name}", annotations[name], accepted).detail
        )

    try:
        steps = parse_steps(annotations[ROLLOUT_STEPS])
    except ValueError:
        return reject(ROLLOUT_STEPS, ACCEPTED_STEPS)
    try:
        pause = parse_duration(annotations[ROLLOUT_PAUSE]) if ROLLOUT_PAUSE in annotations else DEFAULT_PAUSE
    except ValueError:
        pause = -1
    if not 0 <= pause <= MAX_PAUSE:
        return reject(ROLLOUT_PAUSE, "a duration of up to 24h, such as 2m")
    evidence = annotations.get(ROLLOUT_EVIDENCE, "").strip().lower()
    if ROLLOUT_EVIDENCE in annotations and evidence not in REQUIRABLE_EVIDENCE:
        return reject(ROLLOUT_EVIDENCE, " or ".join(REQUIRABLE_EVIDENCE))
    options = RolloutOptions(steps, pause, DEFAULT_TIMEOUT, evidence, new_pods=True, is_unattended=True)
    return RolloutSettings(revision, options)


def _parse_flag(what: str, name: str, text: str) -> bool:
    try:
        return parse_boolean(text)
    except ValueError:
        raise bad_value(f"{what} {name}", text, ACCEPTED_BOOLEAN) from None


def _parse_transfer_target(text: str) -> str:
    namespace = text.strip()
    if namespace and not KUBERNETES_NAMESPACE_REGEX.fullmatch(namespace):
        raise bad_value(f"annotation {TRANSFER_TO}", namespace, "the name of a Kubernetes namespace")
    return namespace


def _explain_binary(data_id: str, encoded: str) -> str:
    """Explain why a ``binaryData`` key cannot be published.

    kubectl puts any file that is not valid UTF-8 in ``binaryData``, so the likely cause is the file's
    encoding.
    """
    try:
        check_config_content(base64.b64decode(encoded), data_id)
    except binascii.Error:
        pass
    except Problem as problem:
        return problem.detail
    return f"{data_id} is in binaryData, which is not supported; move it to data"


def describe_problem(problem: Problem) -> str:
    """Format an error from the registry, adding the accepted values unless the message includes them."""
    if problem.code == "too_large" or not problem.hint:
        return problem.detail
    return f"{problem.detail}; expected: {problem.hint}"
