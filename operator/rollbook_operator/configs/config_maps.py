"""Determines which configurations the labeled ConfigMaps define, and resolves conflicts between them.

Each key in a ConfigMap's ``data`` becomes one configuration. An invalid edit never deletes a configuration:
the last published version stays in place, and the problem is reported in an Event. This module performs no
I/O.
"""

from __future__ import annotations

import base64
import binascii
import dataclasses
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rollbook._shared.configs.models import (
    CONFIG_TYPES,
    ConfigKey,
    check_config_content,
    check_config_group,
    compute_md5,
    guess_config_type,
    make_config_key,
)
from rollbook._shared.kubernetes import pods
from rollbook._shared.kubernetes.namespace_rules import NO_NAMESPACE_RULES
from rollbook._shared.model.identifiers import DEFAULT_GROUP, check_namespace
from rollbook._shared.program.parsing import ACCEPTED_BOOLEAN, parse_boolean
from rollbook.errors import Problem, bad_value
from rollbook_operator.resources.kinds import ResourceName, precedence_key, resource_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from rollbook._shared.kubernetes.namespace_rules import NamespaceRules

PREFIX: Final = "rollbook.io/"
PUBLISH_LABEL: Final = f"{PREFIX}publish"
TYPE: Final = f"{PREFIX}config-type"
TAGS: Final = f"{PREFIX}config-tags"
OVERWRITE: Final = f"{PREFIX}config-overwrite"

KNOWN_ANNOTATIONS: Final = (pods.NAMESPACE, pods.GROUP, TYPE, TAGS, OVERWRITE)

SOURCE_PREFIX: Final = "configmap "
"""Prefix of the ``source`` field that marks a configuration as published from a ConfigMap."""


class PublishedConfig(NamedTuple):
    """The attributes that the registry stores for a configuration from a ConfigMap, without its content."""

    source: str
    md5: str
    type: str
    tags: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class DesiredConfig:
    """A configuration as defined by a ConfigMap.

    Attributes:
        overwrite: Whether it may replace different content that was not published from a ConfigMap.
    """

    content: bytes = dataclasses.field(repr=False)  # may contain passwords
    md5: str
    type: str
    tags: tuple[str, ...] = ()
    overwrite: bool = False

    def as_published(self, source: str) -> PublishedConfig:
        return PublishedConfig(source, self.md5, self.type, self.tags)


@dataclasses.dataclass(frozen=True)
class PublishedMap:
    """A parsed ConfigMap that has the publish label.

    Attributes:
        order: Sort key for resolving conflicts. The ConfigMap that sorts first takes precedence.
        configs: The configurations that it defines. ``None`` marks an invalid value, whose last published
            version is kept.
        problems: Error messages, each of which is reported in an Event.
        is_readable: ``False`` if the label or an annotation is invalid. In that case, everything that the
            ConfigMap has already published is kept.
    """

    name: ResourceName
    uid: str
    order: tuple[str, ResourceName]
    configs: Mapping[ConfigKey, DesiredConfig | None]
    problems: tuple[str, ...] = ()
    is_readable: bool = True

    @property
    def source(self) -> str:
        return f"{SOURCE_PREFIX}{self.name}"


def parse_config_map(
    config_map: Mapping[str, Any], namespace_rules: NamespaceRules = NO_NAMESPACE_RULES
) -> PublishedMap | None:
    """Parse a ConfigMap. Return ``None`` if its publish label is missing or ``false``."""
    metadata = config_map["metadata"]
    name = resource_name(config_map)
    identity = name, metadata["uid"], precedence_key(config_map)
    label = (metadata.get("labels") or {}).get(PUBLISH_LABEL, "false")
    annotations = metadata.get("annotations") or {}
    try:
        if not _parse_flag("label", PUBLISH_LABEL, label):
            return None
        namespace = annotations.get(pods.NAMESPACE, "").strip() or namespace_rules.default_registry_namespace(
            name.namespace
        )
        check_namespace(namespace, f"annotation {pods.NAMESPACE}")
        group = annotations.get(pods.GROUP, "").strip() or DEFAULT_GROUP
        check_config_group(group, f"annotation {pods.GROUP}")
        given_type = annotations.get(TYPE, "").strip().lower()
        if given_type and given_type not in CONFIG_TYPES:
            raise bad_value(f"annotation {TYPE}", given_type, f"one of {', '.join(CONFIG_TYPES)}")
        overwrite = _parse_flag("annotation", OVERWRITE, annotations.get(OVERWRITE, "false"))
    except Problem as problem:
        return PublishedMap(*identity, {}, (problem.detail,), is_readable=False)
    tags = tuple(tag.strip() for tag in annotations.get(TAGS, "").split(",") if tag.strip())
    configs: dict[ConfigKey, DesiredConfig | None] = {}
    problems = [
        f"unknown annotation {annotation}: expected one of {', '.join(KNOWN_ANNOTATIONS)}"
        for annotation in annotations
        if annotation.startswith(PREFIX) and annotation not in KNOWN_ANNOTATIONS
    ]
    for data_id, text in (config_map.get("data") or {}).items():
        try:
            key = make_config_key(data_id, namespace=namespace, group=group)
            configs[key] = None
            content = check_config_content(text.encode(), data_id)
        except Problem as problem:
            problems.append(problem.detail)
            continue
        configs[key] = DesiredConfig(
            content, compute_md5(content), given_type or guess_config_type(data_id), tags, overwrite
        )
    for data_id, encoded in (config_map.get("binaryData") or {}).items():
        problems.append(_explain_binary(data_id, encoded))
        configs[ConfigKey(namespace, group, data_id)] = None
    return PublishedMap(*identity, configs, tuple(problems))


def _parse_flag(what: str, name: str, text: str) -> bool:
    try:
        return parse_boolean(text)
    except ValueError:
        raise bad_value(f"{what} {name}", text, ACCEPTED_BOOLEAN) from None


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
    if problem.code == "too_large" or problem.accepted in problem.detail:
        return problem.detail
    return f"{problem.detail}; expected: {problem.accepted}"


@dataclasses.dataclass
class ConfigClaims:
    """Records which ConfigMap owns each configuration.

    Attributes:
        holders: The owner of each configuration. A ConfigMap remains the owner if its value becomes invalid.
        conflicts: For each ConfigMap, the configurations that it defines but that another ConfigMap owns.
    """

    holders: dict[ConfigKey, PublishedMap] = dataclasses.field(default_factory=dict)
    conflicts: dict[ResourceName, list[ConfigKey]] = dataclasses.field(default_factory=dict)

    def desired(self) -> Iterable[tuple[ConfigKey, PublishedMap, DesiredConfig]]:
        for key, holder in self.holders.items():
            config = holder.configs.get(key)
            if config is not None:
                yield key, holder, config


def resolve_claims(
    maps: Iterable[PublishedMap],
    published: Mapping[ConfigKey, str],
    forbidden: Collection[tuple[str, ConfigKey]] = (),
) -> ConfigClaims:
    """Assign each configuration to the ConfigMap that already published it, or else to the oldest claimant.

    Args:
        published: The source of each configuration in the registry that has one.
        forbidden: Pairs of a ConfigMap UID and a configuration that the ConfigMap is not allowed to publish.
    """
    claims = ConfigClaims()
    maps = sorted(maps, key=lambda each: each.order)
    by_source = {each.source: each for each in maps}
    for key, source in published.items():
        holder = by_source.get(source)
        if holder is not None and (key in holder.configs or not holder.is_readable):
            claims.holders[key] = holder
    for each in maps:
        for key, config in each.configs.items():
            if config is None or (each.uid, key) in forbidden:
                continue
            if claims.holders.setdefault(key, each) is not each:
                claims.conflicts.setdefault(each.name, []).append(key)
    return claims
