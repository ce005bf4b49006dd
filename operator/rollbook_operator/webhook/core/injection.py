"""Computes the JSON patch that injects the sidecar into a pod.

The patch adds the sidecar as a native sidecar container, along with its volumes and the ``preStop`` hooks
that drain the pod. This module performs no I/O. Injection is idempotent, because the API server may invoke
the webhook again on a pod that it has already patched.
"""

import dataclasses
import functools
import itertools
import json
from collections.abc import Mapping
from typing import Any, Final

from rollbook.model import HEARTBEAT_INTERVAL_KEY, REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE
from rollbook.patterns import WILDCARD
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.extra_services import encode_extra_services
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_common.kubernetes.pod_namespace import STARTED_IN, choose_pod_namespace
from rollbook_common.kubernetes.pod_service_and_ports import NAMESPACE
from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, BUNDLE_KEY, MAX_BUNDLE_CHARS
from rollbook_common.nacos.namespace_aliases import NamespaceAlias, format_pod_aliases
from rollbook_common.net.nacos_servers import NacosServer
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.env_patch import append_items, append_variables
from rollbook_operator.core.injection_obstacles import (
    DRAIN_SECRET_VARIABLE,
    MIRROR_ANNOTATION,
    InjectionObstacle,
    find_obstacle,
    find_sidecar,
    read_drain_secret,
)
from rollbook_operator.core.pod_annotations import PodConfig
from rollbook_operator.core.pod_entries import find_combined_problems, find_extra_services
from rollbook_operator.core.readiness_gate_rules import create_gate_patch, needs_default_gate
from rollbook_operator.core.sidecar_settings import find_exceeded_limit
from rollbook_operator.webhook.core import (
    ca_bundle,
    config_volume,
    nacos_relay,
    nacos_snapshots,
    startup_order,
    xds_bootstrap,
)
from rollbook_operator.webhook.core.annotation_intent import asks_for_rollbook, correct_prefix
from rollbook_operator.webhook.core.drain_hooks import (
    DEFAULT_GRACE_PERIOD,
    HOOKS_PORT,
    MAX_DRAIN_TIMEOUT,
    MAX_LINGER,
    TerminationTimes,
    compute_termination_times,
    create_drain_hook_patch,
    make_drain_hook,
)
from rollbook_operator.webhook.core.replaced_servers import list_application_ports, plan_redirection
from rollbook_operator.webhook.core.security_context import (
    make_security_context,
)
from rollbook_operator.webhook.core.sidecar_resources import (
    UNKNOWN_POLICIES,
    NoResourcesLeftError,
    ResourcePolicies,
    fit_sidecar_resources,
    merge_resources,
    raise_memory_limit,
)
from rollbook_operator.webhook.core.spring_and_dubbo_variables import create_spring_patch

CONFIGS_OFF: Final = "configurations are disabled (set configs.enabled in the Rollbook chart)"

MAX_ANNOTATION_BYTES: Final = 256 * 1024  # Kubernetes limit on the total size of an object's annotations

TOKEN_VOLUME: Final = "rollbook-token"  # noqa: S105  # a volume name, not a secret
TOKEN_DIR: Final = "/var/run/secrets/rollbook"  # noqa: S105  # a path, not a secret
TOKEN_LIFETIME: Final = 3600
CACHE_DIR: Final = "/dev/shm/rollbook"  # noqa: S108  # private to the pod
"""The sidecar's cache directory, in shared memory so that it survives a container restart.

An ``emptyDir`` volume would work too, but by default ``kubectl drain`` refuses to evict pods that have one.
"""

LOOKUP_PORT: Final = 8849
type PatchOperation = dict[str, Any]


def _format_duration(seconds: float | None) -> str:
    return "" if seconds is None else f"{round(seconds * 1000)}ms"


_SIDECAR_DEFAULTS: Final = {
    "DRAIN_TIMEOUT": _format_duration(MAX_DRAIN_TIMEOUT),
    "LINGER": _format_duration(MAX_LINGER),
    "GRACE_PERIOD": _format_duration(DEFAULT_GRACE_PERIOD),
    "NAMESPACE": DEFAULT_NAMESPACE,
    "GROUP": DEFAULT_GROUP,
    "WEIGHT": "1.0",
    "INSTANCE_ID": pod_annotations.DEFAULT_INSTANCE_ID,
    "HEALTH_CHECK": "tcp",
}
"""Variables with these values are omitted, because they are the defaults in every version of the sidecar."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class InjectedSidecarSettings:
    """Settings shared by all injected sidecars.

    Attributes:
        registry_ca: CA certificates in PEM format. If empty, the sidecar trusts the CAs in its image.
        ca_source: The ConfigMap from which the operator updates these CAs, as ``NAMESPACE/NAME``. If empty,
            the CAs are passed in an environment variable and never change.
        tuning: Values of sidecar settings, keyed by field name. A pod's annotation takes precedence.
        replaced_servers: The Nacos servers whose host names are redirected to the sidecar's relay.
    """

    image: str
    pull_policy: str
    registry: str
    registry_ca: str = ""
    ca_source: str = ""
    audience: str
    resources: Mapping[str, Any]
    pull_secrets: tuple[str, ...] = ()
    tuning: Mapping[str, str] = dataclasses.field(default_factory=dict)
    metrics: bool = False
    configs: bool = True
    namespace_rules: NamespaceRules = NO_NAMESPACE_RULES
    namespace_aliases: tuple[NamespaceAlias, ...] = ()
    replaced_servers: tuple[NacosServer, ...] = ()
    keeps_dubbo_addresses: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class Injection:
    """The outcome of reviewing a pod.

    Attributes:
        notes: The warnings that the operator cannot derive from the pod (see `record_notes`).
        reason: ``injected``, ``labelled``, ``present``, ``not_asked_for``, ``bad_annotation``,
            ``mount_conflict``, or the reason of an :class:`InjectionObstacle`.
        denial: Why the pod is rejected, or an empty string if it is admitted.
    """

    patch: list[PatchOperation]
    warnings: list[str]
    reason: str
    denial: str = ""
    notes: tuple[str, ...] = ()


def inject_sidecar(
    pod: Mapping[str, Any],
    settings: InjectedSidecarSettings,
    drain_secret: str,
    kubernetes_namespace: str = "",
    policies: ResourcePolicies = UNKNOWN_POLICIES,
) -> Injection:
    """Compute the patch for a pod that is being created.

    A pod with a mistake in its annotations is rejected, so that it cannot replace a working pod. If a sidecar
    cannot be added for another reason, the patch records that reason in an annotation, which the operator
    turns into an Event. The patch must never cause Kubernetes to reject a pod that it would otherwise accept.

    Args:
        drain_secret: Random secret that authenticates the drain hooks. A pod that already has a sidecar keeps
            its existing secret.

    Raises:
        MountConflictError: One of the pod's mounts collides with its configuration files.
    """
    metadata, spec = pod.get("metadata") or {}, pod.get("spec") or {}
    # Leave room for the largest bundle and for the other annotations that the patch can add.
    if settings.ca_source and not _has_room_for_annotation(metadata, BUNDLE_ANNOTATION, 2 * MAX_BUNDLE_CHARS):
        settings = dataclasses.replace(settings, ca_source="")
    result = _inject_if_requested(pod, settings, drain_secret, kubernetes_namespace, policies)
    # A copy of another pod already has the sidecar, but its annotations can be outdated or missing.
    is_new = result.reason == "injected" and find_sidecar(spec) is None
    if not settings.ca_source or not (is_new or ca_bundle.has_projection(spec)):
        return result
    patch = ca_bundle.create_annotation_patch(
        metadata, source=settings.ca_source, bundle=settings.registry_ca
    )
    return dataclasses.replace(result, patch=result.patch + patch)


def record_notes(pod: Mapping[str, Any], injection: Injection) -> Injection:
    """Store the notes in an annotation, which the operator turns into Events.

    Admission warnings go to whoever creates the pod, and that is usually a controller that ignores them.
    """
    metadata = pod.get("metadata") or {}
    recorded = pod_annotations.list_webhook_warnings(metadata)
    if set(injection.notes) <= set(recorded):
        return injection
    text = "\n".join(dict.fromkeys([*recorded, *injection.notes]))
    patch = _create_annotation_patch(metadata, pod_annotations.WARNINGS, text)
    return dataclasses.replace(injection, patch=injection.patch + patch)


def _inject_if_requested(
    pod: Mapping[str, Any],
    settings: InjectedSidecarSettings,
    drain_secret: str,
    kubernetes_namespace: str,
    policies: ResourcePolicies,
) -> Injection:
    metadata, spec = pod.get("metadata") or {}, pod.get("spec") or {}
    annotations = metadata.get("annotations") or {}
    config = _read_config(pod, settings, kubernetes_namespace)
    if isinstance(config, list):
        return _report_mistakes(annotations, config)
    if config.configs and not settings.configs:
        return _inject_without_configs(pod, settings, drain_secret, kubernetes_namespace, policies)
    variable_patch = create_spring_patch(spec) if "spring" in config.nacos_clients else []
    variable_patch += _create_namespace_patch(pod, config.namespace)
    if not config.has_sidecar:
        ignored = [
            f"{annotation} has no effect without a sidecar; see {pod_annotations.INJECT}"
            for annotation, value in (
                (pod_annotations.SUBSCRIBE, config.subscribe),
                (pod_annotations.SIDECAR_SETTINGS, config.sidecar_settings),
                (pod_annotations.XDS, config.xds),
                (pod_annotations.CONFIGS, config.configs),
            )
            if value
        ]
        patch = _mark_pod_without_sidecar(pod, config) if config.may_have_instances else []
        return Injection(
            patch=_merge_new_lists(patch + variable_patch),
            warnings=ignored,
            notes=tuple(ignored) if config.may_have_instances else (),
            reason="labelled" if config.may_have_instances else "not_asked_for",
        )
    config = dataclasses.replace(config, sidecar_settings={**settings.tuning, **config.sidecar_settings})
    obstacle = find_obstacle(metadata, spec)
    if obstacle is None:
        if find_sidecar(spec) is None and (
            mistakes := _find_sidecar_mistakes(pod, config, settings, policies)
        ):
            return _report_mistakes(annotations, mistakes)
        try:
            patch, warnings = _create_sidecar_patch(
                metadata, spec, config, settings, drain_secret, kubernetes_namespace, policies
            )
        except NoResourcesLeftError as error:
            obstacle = InjectionObstacle("no_room", str(error), expected=False)
        else:
            patch = _merge_new_lists(patch + variable_patch)
            return Injection(
                patch=patch,
                warnings=warnings,
                notes=tuple(warnings),
                reason="injected" if patch else "present",
            )
    text = f"sidecar not injected: {obstacle.text}"
    if config.register:
        text += "; the operator will register the pod instead"
    patch = _merge_new_lists(_mark_pod_without_sidecar(pod, config) + variable_patch)
    if config.inject or config.xds or config.configs or config.nacos_clients or not obstacle.expected:
        patch += _create_annotation_patch(metadata, pod_annotations.NO_SIDECAR, text)
    return Injection(patch=patch, warnings=[f"rollbook: {text}"], reason=obstacle.reason)


def _read_config(
    pod: Mapping[str, Any], settings: InjectedSidecarSettings, kubernetes_namespace: str
) -> PodConfig | list[str]:
    """Return the pod's parsed annotations, or the mistakes in them."""
    annotations = (pod.get("metadata") or {}).get("annotations") or {}
    # A copy of another pod must not inherit the namespace that was recorded for the original.
    own = {name: value for name, value in annotations.items() if name != STARTED_IN}
    new_pod = {"metadata": {"namespace": kubernetes_namespace, "annotations": own}}
    config = pod_annotations.parse_annotations(pod, choose_pod_namespace(new_pod, settings.namespace_rules))
    problems = config if isinstance(config, list) else find_combined_problems(config)
    if not problems and isinstance(config, PodConfig) and config.register:
        extras, problems = find_extra_services(pod, config)
        config = dataclasses.replace(config, extra_services=tuple(extras.values()))
    mistakes = [
        f"unknown annotation {key}: did you mean {meant}?" for key in own if (meant := correct_prefix(key))
    ]
    mistakes += map(str, problems)
    if isinstance(config, PodConfig) and config.register and NAMESPACE in own:
        # The registry would deny the pod, which would still become ready and replace the working pods.
        rules = settings.namespace_rules
        permitted = rules.list_namespaces(kubernetes_namespace)
        if rules.rules and {WILDCARD, config.namespace}.isdisjoint(permitted):
            accepted = f"a namespace that kubernetesNamespaces permits ({', '.join(permitted) or 'none'})"
            mistakes.append(str(pod_annotations.AnnotationProblem(NAMESPACE, own[NAMESPACE], accepted)))
    return mistakes if mistakes or isinstance(config, list) else config


def _report_mistakes(annotations: Mapping[str, str], mistakes: list[str]) -> Injection:
    # A mirror pod represents a static pod that is already running, so a rejection would only hide that pod.
    if MIRROR_ANNOTATION in annotations or not asks_for_rollbook(annotations):
        return Injection(patch=[], warnings=mistakes, reason="not_asked_for")
    return Injection(patch=[], warnings=[], reason="bad_annotation", denial="; ".join(mistakes))


def _create_namespace_patch(pod: Mapping[str, Any], namespace: str) -> list[PatchOperation]:
    """Pass the namespace annotation to the SDK, which otherwise uses the registry's namespace rules."""
    if NAMESPACE not in ((pod.get("metadata") or {}).get("annotations") or {}):
        return []
    variable = {"name": "ROLLBOOK_POD_NAMESPACE", "value": namespace}
    patch: list[PatchOperation] = []
    for index, container in enumerate((pod.get("spec") or {}).get("containers") or []):
        path, env = f"/spec/containers/{index}", container.get("env") or []
        position = next((n for n, each in enumerate(env) if each.get("name") == variable["name"]), None)
        if position is None:
            patch += append_variables(path, container, [variable])
        elif env[position].get("value", namespace) != namespace:  # The pod is a copy of another pod.
            patch.append({"op": "add", "path": f"{path}/env/{position}/value", "value": namespace})
    return patch


def _mark_pod_without_sidecar(pod: Mapping[str, Any], config: PodConfig) -> list[PatchOperation]:
    metadata = pod["metadata"]
    patch = _create_label_patch(metadata, config) + create_gate_patch(pod.get("spec") or {}, config)
    if metadata["annotations"].get(STARTED_IN) != config.namespace:
        patch += _create_annotation_patch(metadata, STARTED_IN, config.namespace)
    return patch


def _merge_new_lists(patch: list[PatchOperation]) -> list[PatchOperation]:
    """Merge the operations that create the same list, so that the last does not erase the rest."""
    created: dict[str, PatchOperation] = {}
    merged = []
    for operation in patch:
        path = operation["path"]
        if path.endswith(("/env", "/volumeMounts", "/volumes")) and path in created:
            created[path]["value"] += operation["value"]
        else:
            created[path] = operation
            merged.append(operation)
    return merged


def _find_sidecar_mistakes(
    pod: Mapping[str, Any], config: PodConfig, settings: InjectedSidecarSettings, policies: ResourcePolicies
) -> list[str]:
    """Describe the annotations that are well formed, but would leave this pod without a sidecar or files."""

    def find_shortage(requested: Mapping[tuple[str, str], str]) -> str:
        resources = merge_resources(raise_memory_limit(settings.resources, config), requested)
        try:
            fit_sidecar_resources(pod.get("spec") or {}, resources, policies)
        except NoResourcesLeftError as error:
            return str(error)
        return ""

    mistakes = list(config_volume.find_config_mistakes(pod["metadata"], pod.get("spec") or {}, config))
    if exceeded := find_exceeded_limit(
        config.sidecar_settings, services=len(set(config.subscribe)), configs=len(config.configs)
    ):
        mistakes.append(f"{exceeded}; raise it in {pod_annotations.SIDECAR_SETTINGS}")
    # The annotation is at fault only if a sidecar with the default resources would fit.
    shortage = config.sidecar_resources and find_shortage(config.sidecar_resources)
    if shortage and not find_shortage({}):
        mistakes.append(f"invalid annotation {pod_annotations.SIDECAR_RESOURCES}: {shortage}")
    return mistakes


def _inject_without_configs(
    pod: Mapping[str, Any], settings: InjectedSidecarSettings, *more: Any
) -> Injection:
    """Inject while ignoring the configuration annotations, which would make the sidecar wait forever."""
    metadata = pod["metadata"]
    ignored = {*pod_annotations.CONFIG_ANNOTATIONS, pod_annotations.NO_CONFIGS}
    others = {name: value for name, value in metadata["annotations"].items() if name not in ignored}
    result = _inject_if_requested({**pod, "metadata": {**metadata, "annotations": others}}, settings, *more)
    text = f"{pod_annotations.CONFIGS} has no effect because {CONFIGS_OFF}"
    is_noted = metadata["annotations"].get(pod_annotations.NO_CONFIGS) == text
    note = [] if is_noted else _create_annotation_patch(metadata, pod_annotations.NO_CONFIGS, text)
    return dataclasses.replace(
        result,
        patch=[*result.patch, *note],
        warnings=[f"rollbook: {text}", *result.warnings],
    )


def make_sidecar_container(
    config: PodConfig,
    settings: InjectedSidecarSettings,
    drain_secret: str,
    times: TerminationTimes,
) -> dict[str, Any]:
    probe = {"httpGet": {"path": "/startup", "port": HOOKS_PORT}, "periodSeconds": 1, "failureThreshold": 60}
    if config.configs:
        probe = config_volume.make_config_probe()
    return {
        "name": SIDECAR_CONTAINER,
        "image": settings.image,
        "imagePullPolicy": settings.pull_policy,
        "restartPolicy": "Always",
        "env": make_sidecar_environment(config, settings, drain_secret, times),
        "startupProbe": probe,
        "lifecycle": {"preStop": make_drain_hook("/drain/self", drain_secret)},
    }


def make_sidecar_environment(
    config: PodConfig,
    settings: InjectedSidecarSettings,
    drain_secret: str,
    times: TerminationTimes,
) -> list[dict[str, Any]]:
    timings = {
        HEARTBEAT_INTERVAL_KEY: config.heartbeat_interval,
        UNHEALTHY_AFTER_KEY: config.unhealthy_after,
        REMOVE_AFTER_KEY: config.remove_after,
    }
    # Omit the heartbeat timings from the metadata, because they are passed in separate variables.
    metadata = {key: value for key, value in config.metadata.items() if timings.get(key) is None}
    texts = {
        **{name.upper(): value for name, value in config.sidecar_settings.items()},
        "REGISTRY": settings.registry,
        "REGISTRY_CA": f"{TOKEN_DIR}/{BUNDLE_KEY}" if settings.ca_source else settings.registry_ca,
        "TOKEN_FILE": f"{TOKEN_DIR}/token",
        "CACHE_DIR": CACHE_DIR,
        "DRAIN_TIMEOUT": _format_duration(times.drain),
        "LINGER": _format_duration(times.linger),
        "GRACE_PERIOD": _format_duration(times.grace),
        "SUBSCRIBE": ",".join(config.subscribe),
        "NAMESPACE": config.namespace,
        "CLUSTER": config.cluster,
        "NACOS_CLIENT": "true" if config.nacos_clients else "",
        "CONFIGS_TAG": config.configs_tag,
        "HOOKS_METRICS": "true" if settings.metrics else "",
    }
    if config.configs:
        texts |= {
            "CONFIGS": ",".join(config.configs),
            "CONFIGS_DIR": config_volume.CONFIG_DIR,
            "CONFIGS_MODE": config_volume.CONFIG_FILE_MODE,
            "CONFIGS_RELOAD": config.configs_reload,
        }
    if config.register:
        texts |= {
            "SERVICE": config.service,
            "PORTS": ",".join(f"{p.name}={p.number}" if p.name else str(p.number) for p in config.ports),
            "EXTRA_SERVICES": encode_extra_services(config.extra_services),
            "GROUP": config.group,
            "WEIGHT": f"{config.weight!r}",
            "METADATA": json.dumps(metadata, sort_keys=True) if metadata else "",
            "INSTANCE_ID": config.instance_id,
            "HEALTH_CHECK": config.health_check,
            "HEARTBEAT_INTERVAL": _format_duration(config.heartbeat_interval),
            "UNHEALTHY_AFTER": _format_duration(config.unhealthy_after),
            "REMOVE_AFTER": _format_duration(config.remove_after),
        }
    env: list[dict[str, Any]] = [
        _variable_from_field("OWNER", "metadata.uid"),
        _variable_from_field("IP", "status.podIP"),
        {"name": DRAIN_SECRET_VARIABLE, "value": drain_secret},
    ]
    if config.register:  # The sidecar needs these names only for instance IDs.
        env.append(_variable_from_field("POD_NAME", "metadata.name"))
        if "{node" in config.instance_id:
            env.append(_variable_from_field("NODE_NAME", "spec.nodeName"))
    texts = {name: text for name, text in texts.items() if text and text != _SIDECAR_DEFAULTS.get(name)}
    if "SERVICE" not in texts or "NAMESPACE" in texts:
        # For a pod without a service, this variable records the namespace that the pod started in, so that
        # editing its annotation later cannot move it. A sidecar image that is pinned to the previous release
        # also needs the variable for lookups.
        texts["HOME_NAMESPACE"] = config.namespace
    # Escape "$" as "$$", because Kubernetes expands $(NAME) in environment variable values.
    env += [{"name": f"ROLLBOOK_{name}", "value": text.replace("$", "$$")} for name, text in texts.items()]
    return env


def _create_sidecar_patch(
    metadata: Mapping[str, Any],
    spec: Mapping[str, Any],
    config: PodConfig,
    settings: InjectedSidecarSettings,
    drain_secret: str,
    kubernetes_namespace: str,
    policies: ResourcePolicies,
) -> tuple[list[PatchOperation], list[str]]:
    if needs_default_gate(metadata, spec, config):
        config = dataclasses.replace(config, readiness_gate=True)
    grace = spec.get("terminationGracePeriodSeconds")
    grace = DEFAULT_GRACE_PERIOD if grace is None else float(grace)
    times = compute_termination_times(config, grace)
    order = startup_order.order_init_containers(spec, config, settings.registry)
    spec = order.spec
    patch = order.patch + _create_label_patch(metadata, config) + create_gate_patch(spec, config)
    patch += [
        {"op": "remove", "path": _annotation_path(copied)}
        for copied in (pod_annotations.NO_SIDECAR, pod_annotations.NO_CONFIGS)  # copied from another pod
        if copied in (metadata.get("annotations") or {})
    ]
    present = find_sidecar(spec)
    xds_port = xds_bootstrap.find_port(spec, config, present)
    warnings = _find_warnings(spec, times, xds_port)
    warnings += startup_order.find_order_warnings(metadata, order, config)
    if xds_port:
        bootstrap_patch, bootstrap_warnings = xds_bootstrap.create_bootstrap_patch(spec, xds_port)
        patch += bootstrap_patch
        warnings += bootstrap_warnings
    redirection = plan_redirection(
        spec,
        settings.replaced_servers,
        kubernetes_namespace,
        registry_hosts=startup_order.list_registry_hosts(settings.registry),
        sidecar_ports=(LOOKUP_PORT, HOOKS_PORT, xds_port),
    )
    relay = nacos_relay.plan_relay(
        metadata,
        spec,
        config,
        present,
        redirection,
        namespace_aliases=format_pod_aliases(settings.namespace_aliases, kubernetes_namespace),
        keeps_dubbo_address=settings.keeps_dubbo_addresses,
    )
    patch += relay.patch
    warnings += relay.warnings
    if not config.nacos_clients.isdisjoint({"spring", "dubbo"}):
        find_free_name = functools.partial(_find_free_volume_name, spec)
        snapshot_patch, volumes = nacos_snapshots.plan_snapshot_volumes(spec, find_free_name)
        patch += snapshot_patch + _append_to_list(spec, "volumes", *volumes)
    waits = relay.has_relay and startup_order.should_wait_for_registry(order, config, settings.registry)
    if present is None:
        variables = relay.sidecar_variables
        if xds_port:
            variables = [*variables, {"name": xds_bootstrap.PORT_VARIABLE, "value": str(xds_port)}]
        patch += _create_container_patch(
            metadata,
            order,
            config,
            settings,
            drain_secret,
            times,
            policies,
            variables,
            waits_for_registry=waits,
        )
    else:
        drain_secret = read_drain_secret(present)
        patch += startup_order.create_probe_patch(order, waits_for_registry=waits)
        if config_volume_name := config_volume.find_config_volume(present):
            patch += config_volume.create_update_patch(metadata, spec, config, config_volume_name)
    if config.may_have_instances:
        patch += create_drain_hook_patch(spec, config, drain_secret)
    if config.configs and present is None:
        warnings += config_volume.find_config_warnings(metadata, spec, config)
    return patch, warnings


def _create_container_patch(
    metadata: Mapping[str, Any],
    order: startup_order.StartupOrder,
    config: PodConfig,
    settings: InjectedSidecarSettings,
    drain_secret: str,
    times: TerminationTimes,
    policies: ResourcePolicies,
    extra_variables: list[dict[str, str]],
    *,
    waits_for_registry: bool,
) -> list[PatchOperation]:
    """Build the operations that add the sidecar container, its volumes, and its image pull secrets."""
    spec = order.spec
    patch: list[PatchOperation] = []
    made = make_sidecar_container(config, settings, drain_secret, times)
    made["securityContext"] = make_security_context(metadata, spec, order.before)
    # A pod with configuration files has its own exec probe, which already waits for the registry.
    if (order.before or waits_for_registry) and not config.configs:
        made["startupProbe"] = startup_order.make_loopback_probe(waits_for_registry=waits_for_registry)
    made["env"] += extra_variables
    defaults = raise_memory_limit(settings.resources, config)
    if resources := fit_sidecar_resources(
        spec, merge_resources(defaults, config.sidecar_resources), policies
    ):
        made["resources"] = resources
    if spec.get("hostIPC"):
        # With hostIPC, /dev/shm is shared with the node, so the cache would not be private to the pod.
        made["env"] = [e for e in made["env"] if e["name"] != "ROLLBOOK_CACHE_DIR"]
    name = _find_free_volume_name(spec, TOKEN_VOLUME)
    volumes = [_make_token_volume(name, settings)]
    made["volumeMounts"] = [{"name": name, "mountPath": TOKEN_DIR, "readOnly": True}]
    if config.configs:
        volume_name = _find_free_volume_name(spec, config_volume.CONFIG_VOLUME)
        volume = config_volume.make_config_volume(volume_name, config, resources)
        state = config_volume.make_memory_volume(_find_free_volume_name(spec, config_volume.STATE_VOLUME))
        made["volumeMounts"].append({"name": volume["name"], "mountPath": config_volume.CONFIG_DIR})
        made["volumeMounts"].append({"name": state["name"], "mountPath": config_volume.STATE_DIR})
        made["env"] = config_volume.add_mount_points(made["env"], metadata, spec, config, volume_name)
        user = config_volume.find_signalled_user(metadata, spec, config)
        made["securityContext"] |= {} if user is None else {"runAsUser": user}
        volumes += [volume, state]
        # Add the mounts first, because inserting the sidecar shifts the indexes of the init containers.
        patch += config_volume.create_mount_patch(metadata, spec, config, volume["name"])
    patch += _append_to_list(spec, "initContainers", made, index=str(len(order.before)))
    patch += _append_to_list(spec, "volumes", *volumes)
    existing = {secret.get("name") for secret in spec.get("imagePullSecrets") or []}
    secrets = [{"name": name} for name in settings.pull_secrets if name not in existing]
    patch += _append_to_list(spec, "imagePullSecrets", *secrets)
    return patch


def _find_free_volume_name(spec: Mapping[str, Any], wanted: str) -> str:
    taken = {volume.get("name") for volume in spec.get("volumes") or []}
    names = itertools.chain([wanted], (f"{wanted}-{n}" for n in itertools.count(2)))
    return next(name for name in names if name not in taken)


def _find_warnings(spec: Mapping[str, Any], times: TerminationTimes, xds_port: int) -> list[str]:
    warnings = []
    if times.drain + times.linger > times.grace:
        warnings.append(
            f"{pod_annotations.DRAIN_TIMEOUT} and {pod_annotations.LINGER} add up to "
            f"{times.drain + times.linger:g} s, which exceeds terminationGracePeriodSeconds "
            f"({times.grace:g}); the application may be killed before draining completes"
        )
    taken = list_application_ports(spec) & {LOOKUP_PORT, HOOKS_PORT, xds_port}
    warnings += [
        f"rollbook: a container port or probe uses port {port}, which is reserved for the sidecar; move "
        "the application to another port"
        for port in sorted(taken)
    ]
    return warnings


def _create_label_patch(metadata: Mapping[str, Any], config: PodConfig) -> list[PatchOperation]:
    names = [pod_annotations.MANAGED_LABEL]
    if config.nacos_clients:
        names.append(pod_annotations.NACOS_POD_LABEL)
    labels = metadata.get("labels")
    if labels is None:
        return [{"op": "add", "path": "/metadata/labels", "value": dict.fromkeys(names, "true")}]
    return [
        {"op": "add", "path": f"/metadata/labels/{name.replace('/', '~1')}", "value": "true"}
        for name in names
        if labels.get(name) != "true"
    ]


def _annotation_path(name: str) -> str:
    return f"/metadata/annotations/{name.replace('/', '~1')}"


def _create_annotation_patch(metadata: Mapping[str, Any], name: str, text: str) -> list[PatchOperation]:
    has_room = _has_room_for_annotation(metadata, name, len(text.encode()))
    return [{"op": "add", "path": _annotation_path(name), "value": text}] if has_room else []


def _has_room_for_annotation(metadata: Mapping[str, Any], name: str, size: int) -> bool:
    others = {**(metadata.get("annotations") or {}), name: ""}
    return size + sum(len(f"{key}{value}".encode()) for key, value in others.items()) <= MAX_ANNOTATION_BYTES


def _append_to_list(
    spec: Mapping[str, Any], field: str, *values: Any, index: str = "-"
) -> list[PatchOperation]:
    return append_items(f"/spec/{field}", spec.get(field), values, index=index)


def _make_token_volume(name: str, settings: InjectedSidecarSettings) -> dict[str, Any]:
    token = {"path": "token", "audience": settings.audience, "expirationSeconds": TOKEN_LIFETIME}
    sources: list[dict[str, Any]] = [{"serviceAccountToken": token}]
    if settings.ca_source:
        sources.append(ca_bundle.PROJECTION)
    return {"name": name, "projected": {"sources": sources}}


def _variable_from_field(name: str, path: str) -> dict[str, Any]:
    return {"name": f"ROLLBOOK_{name}", "valueFrom": {"fieldRef": {"fieldPath": path}}}
