"""Decides which published endpoints to keep although the instance list does not contain them."""

from collections.abc import Collection, Iterable

from rollbook_operator.endpoint_slices.core.endpoints import EndpointGroups
from rollbook_operator.endpoint_slices.core.planner import PublishedEndpoint


def keep_inherited(groups: EndpointGroups, inherited: Iterable[PublishedEndpoint]) -> None:
    """Preserve the endpoints published before the operator started, until the registry's list is complete.

    Endpoints with a node name belong to pods, which are already in ``groups`` if they still exist. A pod that
    was published as not ready stays that way, because the registry may have disabled it.
    """
    for shape, address, endpoint in inherited:
        if "nodeName" not in endpoint:
            groups.setdefault(shape, {}).setdefault(address, endpoint)
        elif address in groups.get(shape, {}) and not endpoint.get("conditions", {}).get("ready"):
            groups[shape][address] = endpoint


def keep_terminating(
    groups: EndpointGroups, published: Iterable[PublishedEndpoint], terminating_pods: Collection[str]
) -> None:
    """Mark departing endpoints as terminating before they are removed.

    A pod keeps serving until it is gone, because kube-proxy falls back to terminating endpoints if none is
    ready. Nothing reports when other instances stop, so the next write removes them.
    """
    for shape, address, endpoint in published:
        was, is_running = endpoint.get("conditions", {}), address in terminating_pods
        if is_running or not was.get("terminating"):
            conditions = {
                "ready": False,
                "serving": is_running and was.get("serving", False),
                "terminating": True,
            }
            groups.setdefault(shape, {}).setdefault(address, endpoint | {"conditions": conditions})
