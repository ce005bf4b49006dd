"""Tests that sidecar injection never causes Kubernetes to reject a pod that it would otherwise admit.

The oracle below is based on the Kubernetes 1.34 source code (pod defaulting and validation, LimitRanger, pod
quotas and Pod Security) and on OpenShift security context constraints. It shares no code with the webhook.
Each example generates a pod first, and then a namespace whose limits leave that pod no headroom, a little, or
plenty.
"""

import copy
import dataclasses
import os
from decimal import Decimal
from itertools import chain
from typing import Any

import hypothesis
import pytest
from hypothesis import strategies as st

from rollbook_operator.webhook.core.injection import InjectedSidecarSettings, inject_sidecar
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies

ANNOTATIONS = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}
SETTINGS = InjectedSidecarSettings(
    image="rollbook/sidecar:dev",
    pull_policy="IfNotPresent",
    registry="rollbook.rollbook.svc:7848",
    audience="rollbook",
    resources={"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": {"memory": "256Mi"}},
)
UNITS = {"": 1, "m": Decimal("0.001"), "Ki": 1024, "Mi": 1024**2, "Gi": 1024**3}
COMPUTE = ("cpu", "memory")


def parse_quantity(quantity: str) -> Decimal:
    digits = quantity.rstrip("mKGi" + "M")
    return Decimal(digits) * UNITS[quantity[len(digits) :]]


@dataclasses.dataclass
class Namespace:
    """The admission rules of a Kubernetes namespace."""

    limit_ranges: list[dict[str, Any]]
    quotas: list[dict[str, Any]]
    uids: range | None = None
    """The allowed user IDs, as in the OpenShift ``restricted-v2`` constraint."""
    seccomp_forbidden: bool = False
    """Whether seccomp profiles are forbidden, as in the OpenShift ``anyuid`` constraint."""
    restricted: bool = False
    """Whether the ``restricted`` Pod Security Standard is enforced."""

    @property
    def policies(self):
        return ResourcePolicies(limit_ranges=tuple(self.limit_ranges), quotas=tuple(self.quotas))


# --- oracle: defaulting -------------------------------------------------------------------------------------


def all_containers(spec):
    return [*spec.get("initContainers", []), *spec["containers"]]


def apply_defaults(pod, namespace):
    """Apply defaults and mutating admission plugins, as the API server does before and after webhooks."""
    pod = copy.deepcopy(pod)
    spec = pod["spec"]

    def requests_from_limits():
        for container in all_containers(spec):
            resources = container.setdefault("resources", {})
            resources["requests"] = {**resources.get("limits", {}), **resources.get("requests", {})}

    requests_from_limits()
    pod_level = spec.get("resources", {})
    if pod_level.get("limits"):
        summed = {name: total(spec, "requests", name) for name in COMPUTE}
        summed_requests = {name: str(value) for name, value in summed.items() if value is not None}
        pod_level["requests"] = {**pod_level["limits"], **summed_requests, **pod_level.get("requests", {})}
    for item in chain.from_iterable(one["spec"]["limits"] for one in namespace.limit_ranges):
        if item["type"] == "Container":
            for container in all_containers(spec):
                for section, given in (("limits", "default"), ("requests", "defaultRequest")):
                    own = container["resources"].get(section, {})
                    container["resources"][section] = {**item.get(given, {}), **own}
    if namespace.uids is not None:
        for container in all_containers(spec):
            context = container.setdefault("securityContext", {})
            if effective(spec, container, "runAsUser") is None:
                context["runAsUser"] = namespace.uids[0]
    if namespace.uids is not None or namespace.seccomp_forbidden:
        pod["metadata"]["annotations"]["openshift.io/scc"] = "some"
    return pod


def total(spec, section, name):
    """Sum a resource like `podRequests` and `podLimits` do, or return None if no container sets it."""

    def amount(container):
        return container["resources"].get(section, {}).get(name)

    if all(amount(container) is None for container in all_containers(spec)):
        return None
    sidecars, peak = Decimal(0), Decimal(0)
    for container in spec.get("initContainers", []):
        own = parse_quantity(amount(container) or "0")
        peak = max(peak, sidecars + own)
        sidecars += own if container.get("restartPolicy") == "Always" else 0
    return max(peak, sidecars + sum(parse_quantity(amount(c) or "0") for c in spec["containers"]))


def effective(spec, container, field):
    own = container.get("securityContext", {}).get(field)
    return spec.get("securityContext", {}).get(field) if own is None else own


def qos_class(spec):
    pod_level = spec.get("resources")
    places = [pod_level] if pod_level else [c["resources"] for c in all_containers(spec)]
    found = {
        (n, section, name): parse_quantity(place.get(section, {}).get(name, "0"))
        for n, place in enumerate(places)
        for section in ("requests", "limits")
        for name in COMPUTE
    }
    if not any(found.values()):
        return "BestEffort"
    equal = all(found[n, "limits", name] == found[n, "requests", name] > 0 for n, _, name in found)
    return "Guaranteed" if equal else "Burstable"


# --- oracle: validation -------------------------------------------------------------------------------------


def admission_errors(pod, namespace):
    spec = pod["spec"]
    yield from validation_errors(pod)
    yield from pod_resource_errors(spec)
    for item in chain.from_iterable(one["spec"]["limits"] for one in namespace.limit_ranges):
        yield from limit_range_errors(spec, item)
    for quota in namespace.quotas:
        yield from quota_errors(spec, quota)
    yield from security_errors(spec, namespace)


def validation_errors(pod):
    spec = pod["spec"]
    names = [container["name"] for container in all_containers(spec)]
    volumes = [volume["name"] for volume in spec.get("volumes", [])]
    if len(set(names)) < len(names) or len(set(volumes)) < len(volumes):
        yield f"duplicate container or volume name: {names} {volumes}"
    for container in all_containers(spec):
        if not {mount["name"] for mount in container.get("volumeMounts", [])} <= set(volumes):
            yield "a mount refers to a missing volume"
        requests, limits = (container["resources"].get(section, {}) for section in ("requests", "limits"))
        for name in requests.keys() & limits.keys():
            if parse_quantity(requests[name]) > parse_quantity(limits[name]):
                yield f"{container['name']}: request of {name} above its limit"
    if sum(len(k) + len(v) for k, v in pod["metadata"]["annotations"].items()) > 256 * 1024:
        yield "too many annotations"


def pod_resource_errors(spec):
    pod_level = spec.get("resources", {})
    for name in COMPUTE:
        if name in pod_level.get("requests", {}):
            summed = total(spec, "requests", name) or 0
            if summed > parse_quantity(pod_level["requests"][name]):
                yield f"requests.{name}: total {summed} exceeds {pod_level}"
        if name in pod_level.get("limits", {}):
            for container in spec["containers"]:
                if parse_quantity(container["resources"].get("limits", {}).get(name, "0")) > parse_quantity(
                    pod_level["limits"][name]
                ):
                    yield f"limits.{name} above the pod's"


def limit_range_errors(spec, item):
    if item["type"] == "Container":
        places = [
            (c["name"], lambda section, name, c=c: c["resources"].get(section, {}).get(name))
            for c in all_containers(spec)
        ]
    else:

        def pod_amount(section, name):
            pod_level = spec.get("resources", {}).get(section, {}).get(name)
            summed = total(spec, section, name)
            return pod_level or (None if summed is None else str(summed))

        places = [("the pod", pod_amount)]
    for subject, amount_of in places:
        for name in {*item.get("min", {}), *item.get("max", {}), *item.get("maxLimitRequestRatio", {})}:
            request, limit = (amount_of(section, name) for section in ("requests", "limits"))
            low, high, ratio = (item.get(key, {}).get(name) for key in ("min", "max", "maxLimitRequestRatio"))
            shown = f"{subject}: {name} {request} {limit} in {item}"
            if low and (request is None or parse_quantity(request) < parse_quantity(low)):
                yield f"too small: {shown}"
            if low and limit is not None and parse_quantity(limit) < parse_quantity(low):
                yield f"too small: {shown}"
            if high and (
                limit is None
                or max(parse_quantity(limit), parse_quantity(request or "0")) > parse_quantity(high)
            ):
                yield f"too large: {shown}"
            if ratio and (
                not parse_quantity(request or "0")
                or not parse_quantity(limit or "0")
                or parse_quantity(limit) / parse_quantity(request) > parse_quantity(ratio)
            ):
                yield f"ratio: {shown}"


def quota_errors(spec, quota):
    scopes = quota["spec"].get("scopes", [])
    in_scope = {
        "BestEffort": qos_class(spec) == "BestEffort",
        "NotBestEffort": qos_class(spec) != "BestEffort",
        "Terminating": "activeDeadlineSeconds" in spec,
        "NotTerminating": "activeDeadlineSeconds" not in spec,
    }
    if not all(in_scope[scope] for scope in scopes):
        return
    for key, hard in quota["status"]["hard"].items():
        section, _, name = key.partition(".")
        if name in COMPUTE and not spec.get("resources"):
            for container in all_containers(spec):
                if name not in container["resources"].get(section, {}):
                    yield f"must specify {key}: {container['name']}"
        summed = 1 if key == "pods" else total(spec, section, name) or 0
        if key != "pods" and name in spec.get("resources", {}).get(section, {}):
            summed = parse_quantity(spec["resources"][section][name])
        if parse_quantity(quota["status"]["used"][key]) + summed > parse_quantity(hard):
            yield f"exceeded {key} {hard}"


def security_errors(spec, namespace):
    for container in all_containers(spec):
        user = effective(spec, container, "runAsUser")
        seccomp = effective(spec, container, "seccompProfile")
        if namespace.uids is not None and user not in namespace.uids:
            yield f"{container['name']}: user {user} is not in {namespace.uids}"
        if namespace.seccomp_forbidden and seccomp:
            yield f"{container['name']}: seccomp may not be set"
        if effective(spec, container, "runAsNonRoot") and user == 0:
            yield f"{container['name']}: would not start as root"
        context = container.get("securityContext", {})
        if namespace.restricted and not (
            seccomp
            and effective(spec, container, "runAsNonRoot")
            and context.get("allowPrivilegeEscalation") is False
            and context.get("capabilities", {}).get("drop") == ["ALL"]
        ):
            yield f"{container['name']}: not restricted"


# --- pods and namespaces ------------------------------------------------------------------------------------

SIZES = {"cpu": ["50m", "100m", "1"], "memory": ["32Mi", "64Mi", "512Mi"]}


@st.composite
def resources(draw, kind):
    """Generate a container's requests and limits. ``kind`` determines which of them are set."""
    if kind == "none":
        return {}
    result = {"requests": {}, "limits": {}}
    for name, sizes in SIZES.items():
        if kind == "equal":
            result["requests"][name] = result["limits"][name] = draw(st.sampled_from(sizes))
        else:
            low, high = sorted(draw(st.tuples(*[st.integers(0, 2)] * 2)))
            if kind == "both" or draw(st.booleans()):
                result["requests"][name] = sizes[low]
            if kind == "both" or draw(st.booleans()):
                result["limits"][name] = sizes[high]
    return result


def rarely(draw, value, otherwise):
    return value if draw(st.integers(0, 11)) == 7 else otherwise


SECURE = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@st.composite
def pods(draw):
    """Generate a pod that is valid in a namespace without admission rules."""
    kind = draw(st.sampled_from(["none", "equal", "both", "some"]))
    user = draw(st.sampled_from([{}, {}, {"runAsUser": 0}, {"runAsUser": 2000}]))
    contexts = [{}, {"runAsUser": 1000}, {"runAsUser": 0}]
    contexts = draw(st.sampled_from([contexts, [SECURE if user != {"runAsUser": 0} else {}]]))

    def container(name, **more):
        context = dict(draw(st.sampled_from(contexts)))
        return {
            "name": name,
            "image": "app",
            "resources": draw(resources(kind)),
            "securityContext": context,
            **more,
        }

    spec = {
        "containers": [
            container(rarely(draw, "rollbook-sidecar", "app")),
            *[container("second") for _ in range(draw(st.integers(0, 1)))],
        ],
        "initContainers": [
            container(f"init-{n}", **draw(st.sampled_from([{}, {"restartPolicy": "Always"}])))
            for n in range(draw(st.integers(0, 2)))
        ],
        "securityContext": user,
        "volumes": rarely(draw, [{"name": "rollbook-token", "emptyDir": {}}], []),
        **rarely(draw, {"hostNetwork": True}, {}),
        **draw(st.sampled_from([{}, {"activeDeadlineSeconds": 60}])),
    }
    annotations = {**ANNOTATIONS, **draw(st.sampled_from([{}, {"rollbook.io/inject": "true"}]))}
    used = sum(len(k) + len(v) for k, v in annotations.items())
    annotations |= rarely(draw, {"x": "x" * (256 * 1024 - 100 - used)}, {})
    metadata = {"name": "orders", "labels": {"app": "x"}, "annotations": annotations}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    if kind != "none" and draw(st.integers(0, 3)) == 0:
        filled = apply_defaults(pod, Namespace([], []))["spec"]
        sums = {name: str(total(filled, "requests", name) or 1) for name in COMPUTE}
        limits = {"cpu": "8", "memory": "8Gi"}
        # These pod-level resources fit every container limit but leave no room for additional requests.
        pod_level = [{"requests": sums}, {"limits": limits}, {"requests": sums, "limits": limits}]
        spec["resources"] = draw(st.sampled_from(pod_level))
    return pod


HEADROOM = {"cpu": ["0", "10m", "200m", "10"], "memory": ["0", "64Mi", "100Mi", "10Gi"]}


@st.composite
def rules(draw, spec, name):
    """Generate LimitRanges and quotas for one resource, sized to fit the pod with varying headroom."""

    def add_headroom(value):
        return str(value + parse_quantity(draw(st.sampled_from(HEADROOM[name]))))

    every = [c["resources"] for c in all_containers(spec)]
    requests, limits = (
        [parse_quantity(r[section][name]) for r in every if name in r.get(section, {})] or [Decimal(1)]
        for section in ("requests", "limits")
    )
    high, low = add_headroom(max(limits + requests)), str(min(requests))
    items = [
        {"type": "Container", "max": {name: high}, "default": {name: high}, "defaultRequest": {name: high}},
        {"type": "Container", "min": {name: low}, "defaultRequest": {name: low}, "default": {name: high}},
        {"type": "Container", "default": {name: high}, "defaultRequest": {name: low}},
        {"type": "Container", "maxLimitRequestRatio": {name: draw(st.sampled_from(["1", "2", "20"]))}},
        {"type": "Pod", "max": {name: add_headroom(total(spec, "limits", name) or 0)}},
        {"type": "Pod", "maxLimitRequestRatio": {name: draw(st.sampled_from(["1", "2", "20"]))}},
    ]
    for item in draw(st.lists(st.sampled_from(items), max_size=2)):
        yield "limit_ranges", {"metadata": {"name": name}, "spec": {"limits": [item]}}
    for section in draw(st.sets(st.sampled_from(["requests", "limits"]))):
        hard = {f"{section}.{name}": add_headroom(total(spec, section, name) or 0)}
        scopes = draw(st.sampled_from([[], [], ["NotBestEffort"], ["Terminating"], ["NotTerminating"]]))
        status = {"hard": hard, "used": dict.fromkeys(hard, "0")}
        metadata = {"name": f"{section}-{name}"}
        yield "quotas", {"metadata": metadata, "spec": {"hard": hard, "scopes": scopes}, "status": status}


@st.composite
def namespaces(draw, pod):
    """Generate a namespace, keeping only the rules that still admit the pod."""
    result = Namespace([], [])
    spec = apply_defaults(pod, result)["spec"]
    changes = [
        ("uids", draw(st.sampled_from([None, range(1000, 3000), range(1000680000, 1000690000)]))),
        ("seccomp_forbidden", draw(st.booleans())),
        ("restricted", draw(st.booleans())),
        *draw(rules(spec, "cpu")),
        *draw(rules(spec, "memory")),
    ]
    for field, value in changes:
        before = getattr(result, field)
        changed = dataclasses.replace(
            result, **{field: [*before, value] if isinstance(before, list) else value}
        )
        if not list(admission_errors(apply_defaults(pod, changed), changed)):
            result = changed
    return result


def patched(pod, patch):
    """Apply a JSON patch that contains only ``add`` operations."""
    pod = copy.deepcopy(pod)
    for op in patch:
        assert op["op"] == "add"
        *parents, last = [p.replace("~1", "/").replace("~0", "~") for p in op["path"].split("/")[1:]]
        where = pod
        for part in parents:
            where = where[int(part)] if isinstance(where, list) else where[part]
        if isinstance(where, list):
            where.insert(len(where) if last == "-" else int(last), op["value"])
        else:
            where[last] = op["value"]
    return pod


EXAMPLES = int(os.environ.get("WEBHOOK_EXAMPLES", "100"))


@pytest.mark.slow
@pytest.mark.parametrize("examples", [25, pytest.param(EXAMPLES, marks=pytest.mark.thorough)])
def test_accepted_pod_is_accepted_with_a_sidecar(examples):
    @hypothesis.settings(
        deadline=None, max_examples=examples, suppress_health_check=list(hypothesis.HealthCheck)
    )
    @hypothesis.given(st.data())
    def check(data):
        pod = data.draw(pods())
        namespace = data.draw(namespaces(pod))
        pod = apply_defaults(pod, namespace)
        assert list(admission_errors(pod, namespace)) == [], "the generated pod must be valid"
        result = inject_sidecar(pod, SETTINGS, "s", "shop", namespace.policies)
        hypothesis.event(result.reason)
        after = apply_defaults(patched(pod, result.patch), namespace)
        assert list(admission_errors(after, namespace)) == []
        if qos_class(pod["spec"]) == "Guaranteed":
            assert qos_class(after["spec"]) == "Guaranteed"
        assert result.reason in {"injected", "no_room", "name_taken", "host_network"}

    check()
