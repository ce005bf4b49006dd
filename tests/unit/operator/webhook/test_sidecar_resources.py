"""A pod that Kubernetes accepts without the webhook is accepted with what the webhook adds.

The oracle below is written from the sources of Kubernetes 1.34 (defaults and validation of pods, LimitRanger,
the quota of pods, Pod Security) and from OpenShift's security context constraints. It shares nothing with the
webhook. Pods are made first, and then namespaces that leave exactly their room, a little more, or plenty.
"""

from __future__ import annotations

import copy
import dataclasses
import os
from decimal import Decimal
from itertools import chain
from typing import Any

import hypothesis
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


def number(quantity: str) -> Decimal:
    digits = quantity.rstrip("mKGi" + "M")
    return Decimal(digits) * UNITS[quantity[len(digits) :]]


@dataclasses.dataclass
class Namespace:
    """The admission rules of a Kubernetes namespace."""

    limit_ranges: list[dict[str, Any]]
    quotas: list[dict[str, Any]]
    uids: range | None = None
    """As in OpenShift's ``restricted-v2``."""
    seccomp_forbidden: bool = False
    """As in OpenShift's ``anyuid``."""
    restricted: bool = False
    """The Pod Security Standard of that name is enforced."""

    @property
    def policies(self):
        return ResourcePolicies(limit_ranges=tuple(self.limit_ranges), quotas=tuple(self.quotas))


# --- the oracle: what the API server fills in ---------------------------------------------------------------


def all_containers(spec):
    return [*spec.get("initContainers", []), *spec["containers"]]


def fill_in(pod, namespace):
    """Apply defaults, and the admission plugins that change pods, as before and after each webhook."""
    pod = copy.deepcopy(pod)
    spec = pod["spec"]

    def requests_from_limits():
        for container in all_containers(spec):
            resources = container.setdefault("resources", {})
            resources["requests"] = {**resources.get("limits", {}), **resources.get("requests", {})}

    requests_from_limits()
    whole = spec.get("resources", {})
    if whole.get("limits"):
        summed = {name: total(spec, "requests", name) for name in COMPUTE}
        summed_requests = {name: str(value) for name, value in summed.items() if value is not None}
        whole["requests"] = {**whole["limits"], **summed_requests, **whole.get("requests", {})}
    for item in chain.from_iterable(one["spec"]["limits"] for one in namespace.limit_ranges):
        if item["type"] == "Container":
            for container in all_containers(spec):
                for of, given in (("limits", "default"), ("requests", "defaultRequest")):
                    own = container["resources"].get(of, {})
                    container["resources"][of] = {**item.get(given, {}), **own}
    if namespace.uids is not None:
        for container in all_containers(spec):
            context = container.setdefault("securityContext", {})
            if effective(spec, container, "runAsUser") is None:
                context["runAsUser"] = namespace.uids[0]
    if namespace.uids is not None or namespace.seccomp_forbidden:
        pod["metadata"]["annotations"]["openshift.io/scc"] = "some"
    return pod


def total(spec, of, name):
    """Add up as `podRequests` and `podLimits` do; None if no container says anything."""

    def amount(container):
        return container["resources"].get(of, {}).get(name)

    if all(amount(container) is None for container in all_containers(spec)):
        return None
    lasting, most = Decimal(0), Decimal(0)
    for container in spec.get("initContainers", []):
        own = number(amount(container) or "0")
        most = max(most, lasting + own)
        lasting += own if container.get("restartPolicy") == "Always" else 0
    return max(most, lasting + sum(number(amount(c) or "0") for c in spec["containers"]))


def effective(spec, container, field):
    own = container.get("securityContext", {}).get(field)
    return spec.get("securityContext", {}).get(field) if own is None else own


def quality(spec):
    """The pod's QoS class."""
    whole = spec.get("resources")
    places = [whole] if whole else [c["resources"] for c in all_containers(spec)]
    found = {
        (n, of, name): number(place.get(of, {}).get(name, "0"))
        for n, place in enumerate(places)
        for of in ("requests", "limits")
        for name in COMPUTE
    }
    if not any(found.values()):
        return "BestEffort"
    equal = all(found[n, "limits", name] == found[n, "requests", name] > 0 for n, _, name in found)
    return "Guaranteed" if equal else "Burstable"


# --- the oracle: what the API server refuses ----------------------------------------------------------------


def refusals(pod, namespace):
    spec = pod["spec"]
    yield from malformed(pod)
    yield from over_budget(spec)
    for item in chain.from_iterable(one["spec"]["limits"] for one in namespace.limit_ranges):
        yield from outside_range(spec, item)
    for quota in namespace.quotas:
        yield from over_quota(spec, quota)
    yield from insecure(spec, namespace)


def malformed(pod):
    spec = pod["spec"]
    names = [container["name"] for container in all_containers(spec)]
    volumes = [volume["name"] for volume in spec.get("volumes", [])]
    if len(set(names)) < len(names) or len(set(volumes)) < len(volumes):
        yield f"a name is there twice: {names} {volumes}"
    for container in all_containers(spec):
        if not {mount["name"] for mount in container.get("volumeMounts", [])} <= set(volumes):
            yield "a volume is not there"
        requests, limits = (container["resources"].get(of, {}) for of in ("requests", "limits"))
        for name in requests.keys() & limits.keys():
            if number(requests[name]) > number(limits[name]):
                yield f"{container['name']}: request of {name} above its limit"
    if sum(len(k) + len(v) for k, v in pod["metadata"]["annotations"].items()) > 256 * 1024:
        yield "too many annotations"


def over_budget(spec):
    whole = spec.get("resources", {})
    for name in COMPUTE:
        if name in whole.get("requests", {}):
            summed = total(spec, "requests", name) or 0
            if summed > number(whole["requests"][name]):
                yield f"requests.{name}: {summed} in all, of {whole}"
        if name in whole.get("limits", {}):
            for container in spec["containers"]:
                if number(container["resources"].get("limits", {}).get(name, "0")) > number(
                    whole["limits"][name]
                ):
                    yield f"limits.{name} above the pod's"


def outside_range(spec, item):
    if item["type"] == "Container":
        places = [
            (c["name"], lambda of, name, c=c: c["resources"].get(of, {}).get(name))
            for c in all_containers(spec)
        ]
    else:

        def of_pod(of, name):
            whole = spec.get("resources", {}).get(of, {}).get(name)
            summed = total(spec, of, name)
            return whole or (None if summed is None else str(summed))

        places = [("the pod", of_pod)]
    for who, amount_of in places:
        for name in {*item.get("min", {}), *item.get("max", {}), *item.get("maxLimitRequestRatio", {})}:
            request, limit = (amount_of(of, name) for of in ("requests", "limits"))
            low, high, ratio = (item.get(key, {}).get(name) for key in ("min", "max", "maxLimitRequestRatio"))
            shown = f"{who}: {name} {request} {limit} in {item}"
            if low and (request is None or number(request) < number(low)):
                yield f"too small: {shown}"
            if low and limit is not None and number(limit) < number(low):
                yield f"too small: {shown}"
            if high and (limit is None or max(number(limit), number(request or "0")) > number(high)):
                yield f"too large: {shown}"
            if ratio and (
                not number(request or "0")
                or not number(limit or "0")
                or number(limit) / number(request) > number(ratio)
            ):
                yield f"ratio: {shown}"


def over_quota(spec, quota):
    scopes = quota["spec"].get("scopes", [])
    holds = {
        "BestEffort": quality(spec) == "BestEffort",
        "NotBestEffort": quality(spec) != "BestEffort",
        "Terminating": "activeDeadlineSeconds" in spec,
        "NotTerminating": "activeDeadlineSeconds" not in spec,
    }
    if not all(holds[scope] for scope in scopes):
        return
    for key, hard in quota["status"]["hard"].items():
        of, _, name = key.partition(".")
        if name in COMPUTE and not spec.get("resources"):
            for container in all_containers(spec):
                if name not in container["resources"].get(of, {}):
                    yield f"must specify {key}: {container['name']}"
        summed = 1 if key == "pods" else total(spec, of, name) or 0
        if key != "pods" and name in spec.get("resources", {}).get(of, {}):
            summed = number(spec["resources"][of][name])
        if number(quota["status"]["used"][key]) + summed > number(hard):
            yield f"exceeded {key} {hard}"


def insecure(spec, namespace):
    for container in all_containers(spec):
        user = effective(spec, container, "runAsUser")
        seccomp = effective(spec, container, "seccompProfile")
        if namespace.uids is not None and user not in namespace.uids:
            yield f"{container['name']}: user {user}, of {namespace.uids}"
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
    """Requests and limits of a container in a pod of some kind."""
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


def seldom(draw, value, otherwise):
    return value if draw(st.integers(0, 11)) == 7 else otherwise


SECURE = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@st.composite
def pods(draw):
    """Pods that a namespace without rules accepts."""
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
            container(seldom(draw, "rollbook-sidecar", "app")),
            *[container("second") for _ in range(draw(st.integers(0, 1)))],
        ],
        "initContainers": [
            container(f"init-{n}", **draw(st.sampled_from([{}, {"restartPolicy": "Always"}])))
            for n in range(draw(st.integers(0, 2)))
        ],
        "securityContext": user,
        "volumes": seldom(draw, [{"name": "rollbook-token", "emptyDir": {}}], []),
        **seldom(draw, {"hostNetwork": True}, {}),
        **draw(st.sampled_from([{}, {"activeDeadlineSeconds": 60}])),
    }
    annotations = {**ANNOTATIONS, **draw(st.sampled_from([{}, {"rollbook.io/inject": "true"}]))}
    used = sum(len(k) + len(v) for k, v in annotations.items())
    annotations |= seldom(draw, {"x": "x" * (256 * 1024 - 100 - used)}, {})
    metadata = {"name": "orders", "labels": {"app": "x"}, "annotations": annotations}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    if kind != "none" and draw(st.integers(0, 3)) == 0:
        filled = fill_in(pod, Namespace([], []))["spec"]
        sums = {name: str(total(filled, "requests", name) or 1) for name in COMPUTE}
        limits = {"cpu": "8", "memory": "8Gi"}
        # Room for every limit, and none for another request.
        whole = [{"requests": sums}, {"limits": limits}, {"requests": sums, "limits": limits}]
        spec["resources"] = draw(st.sampled_from(whole))
    return pod


MORE = {"cpu": ["0", "10m", "200m", "10"], "memory": ["0", "64Mi", "100Mi", "10Gi"]}


@st.composite
def rules(draw, spec, name):
    """Rules about one resource, which leave a pod its room and sometimes more."""

    def room(value):
        return str(value + number(draw(st.sampled_from(MORE[name]))))

    every = [c["resources"] for c in all_containers(spec)]
    requests, limits = (
        [number(r[of][name]) for r in every if name in r.get(of, {})] or [Decimal(1)]
        for of in ("requests", "limits")
    )
    high, low = room(max(limits + requests)), str(min(requests))
    items = [
        {"type": "Container", "max": {name: high}, "default": {name: high}, "defaultRequest": {name: high}},
        {"type": "Container", "min": {name: low}, "defaultRequest": {name: low}, "default": {name: high}},
        {"type": "Container", "default": {name: high}, "defaultRequest": {name: low}},
        {"type": "Container", "maxLimitRequestRatio": {name: draw(st.sampled_from(["1", "2", "20"]))}},
        {"type": "Pod", "max": {name: room(total(spec, "limits", name) or 0)}},
        {"type": "Pod", "maxLimitRequestRatio": {name: draw(st.sampled_from(["1", "2", "20"]))}},
    ]
    for item in draw(st.lists(st.sampled_from(items), max_size=2)):
        yield "limit_ranges", {"metadata": {"name": name}, "spec": {"limits": [item]}}
    for of in draw(st.sets(st.sampled_from(["requests", "limits"]))):
        hard = {f"{of}.{name}": room(total(spec, of, name) or 0)}
        scopes = draw(st.sampled_from([[], [], ["NotBestEffort"], ["Terminating"], ["NotTerminating"]]))
        status = {"hard": hard, "used": dict.fromkeys(hard, "0")}
        metadata = {"name": f"{of}-{name}"}
        yield "quotas", {"metadata": metadata, "spec": {"hard": hard, "scopes": scopes}, "status": status}


@st.composite
def namespaces(draw, pod):
    """A namespace of all drawn rules with which a pod is accepted."""
    result = Namespace([], [])
    spec = fill_in(pod, result)["spec"]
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
        if not list(refusals(fill_in(pod, changed), changed)):
            result = changed
    return result


def patched(pod, patch):
    """Apply a JSON patch that only adds."""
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


@hypothesis.settings(deadline=None, max_examples=EXAMPLES, suppress_health_check=list(hypothesis.HealthCheck))
@hypothesis.given(st.data())
def test_accepted_pod_is_accepted_with_a_sidecar(data):
    pod = data.draw(pods())
    namespace = data.draw(namespaces(pod))
    pod = fill_in(pod, namespace)
    assert list(refusals(pod, namespace)) == [], "the test's own pods"
    result = inject_sidecar(pod, SETTINGS, "s", "shop", namespace.policies)
    hypothesis.event(result.reason)
    after = fill_in(patched(pod, result.patch), namespace)
    assert list(refusals(after, namespace)) == []
    if quality(pod["spec"]) == "Guaranteed":
        assert quality(after["spec"]) == "Guaranteed"
    assert result.reason in {"injected", "no_room", "name_taken", "host_network"}
