"""Builds pods for admission requests and applies the webhook's patches to them."""

import copy

from rollbook_operator.webhook.core.injection import InjectedSidecarSettings

SETTINGS = InjectedSidecarSettings(
    image="rollbook/sidecar:dev",
    pull_policy="IfNotPresent",
    registry="rollbook.rollbook.svc:7848",
    audience="rollbook",
    resources={"requests": {"memory": "48Mi"}},
)


def apply(pod, patch):
    """Apply a JSON patch (RFC 6902, section 4)."""
    pod = copy.deepcopy(pod)
    for op in patch:
        *parents, last = [p.replace("~1", "/").replace("~0", "~") for p in op["path"].split("/")[1:]]
        where = pod
        for part in parents:
            where = where[int(part)] if isinstance(where, list) else where[part]
        if op["op"] == "remove":
            del where[last]
        elif isinstance(where, list):
            where.insert(len(where) if last == "-" else int(last), op["value"])
        else:
            where[last] = op["value"]
    return pod


def make_unscheduled_pod(pod, **more):
    """Return a pod as the webhook receives it, without a UID, status, node, or Rollbook label."""
    made = pod("orders-1", labels={"app": "x"}, **more)
    del made["status"], made["metadata"]["uid"], made["spec"]["nodeName"]
    return made


def sidecar_of(pod):
    return pod["spec"]["initContainers"][0]


def env_of(pod):
    return {e["name"]: e.get("value", e.get("valueFrom")) for e in sidecar_of(pod)["env"]}


def read_requested_namespace(variables, framework, packaged):
    """Return the Nacos namespace that an application asks for, given the one in its jar and its variables."""
    if framework == "spring":
        return variables.get("SPRING_CLOUD_NACOS_DISCOVERY_NAMESPACE", packaged)
    if framework == "dubbo" and "DUBBO_REGISTRY_ADDRESS" in variables:
        return variables["DUBBO_REGISTRY_ADDRESS"].partition("?namespace=")[2]
    return packaged
