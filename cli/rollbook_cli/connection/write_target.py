"""Keeps commands from writing to a Rollbook namespace in which no pod would see the result.

On Kubernetes, pods rarely use ``public``, which is the CLI's default. A registry outside Kubernetes has no
pods, so these checks always pass there.
"""

import contextlib
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

import click

from rollbook.model import ServiceList
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_common.api.responses import Namespaces, PodAccess

MAX_SUGGESTIONS: Final = 5
MAX_SEARCHED_SERVICES: Final = 5
"""Limits the requests for a large set of manifests, whose first services show where it belongs."""


async def check_write_target(api: ApiClient, *services: str) -> None:
    """Stop a write to the selected namespace if the user probably meant another one."""
    if api.has_chosen_namespace:
        await check_namespaces_known(api, [api.scope["namespace"]])
        return
    access = (await fetch_pod_access(api, DEFAULT_NAMESPACE)).pods
    if access == "absent":
        return
    names = [name for name in dict.fromkeys(services) if name][:MAX_SEARCHED_SERVICES]
    if access == "allowed":
        names = [name for name in names if not await _has_service(api, DEFAULT_NAMESPACE, name)]
        if not names:
            return
    others = [name for name in await _list_used_namespaces(api) if name != DEFAULT_NAMESPACE]
    reason = "" if access == "allowed" else f"pods do not use the default namespace, {DEFAULT_NAMESPACE}"
    for service in names:
        if found := [name for name in others if await _has_service(api, name, service)]:
            reason, others = f"service {service} exists in another namespace", found
            break
    if not reason:
        return  # The services are new.
    options = " or ".join(f"-n {name}" for name in others[:MAX_SUGGESTIONS])
    raise click.ClickException(
        f"nothing was changed, because you chose no namespace and {reason}. Add "
        f"{options or '-n NAMESPACE, which is usually the name of the Kubernetes namespace'}. To write to "
        f"{DEFAULT_NAMESPACE} anyway, add -n {DEFAULT_NAMESPACE}."
    )


async def check_namespaces_known(api: ApiClient, namespaces: Iterable[str]) -> None:
    """Stop the command if the registry considers any of the namespaces unknown, and so likely misspelled."""
    accesses = [await fetch_pod_access(api, name) for name in sorted({*namespaces} - {DEFAULT_NAMESPACE})]
    if rejections := [access.rejection for access in accesses if access.rejection]:
        raise click.ClickException("nothing was changed, because " + "\nIn addition, ".join(rejections))


async def find_unread_namespaces(api: ApiClient, namespaces: Iterable[str]) -> list[str]:
    """Return the namespaces that no rule names, and in which no pod is known to run."""
    access = {name: (await fetch_pod_access(api, name)).pods for name in sorted(namespaces)}
    used = await _list_used_namespaces(api) if "same_name" in access.values() else []
    # The instances in `public` usually belong to clients outside the cluster, so they are no sign of pods.
    used = [name for name in used if name != DEFAULT_NAMESPACE]
    return [
        name
        for name, pods in access.items()
        if pods == "denied" or (pods == "same_name" and name not in used)
    ]


async def fetch_pod_access(api: ApiClient, namespace: str) -> PodAccess:
    # A sidecar has no such route. Any other error is reported by the command itself.
    with contextlib.suppress(click.ClickException):
        path = f"/namespaces/{quote(namespace, safe='')}/pod-access"
        return await api.fetch_json(path, PodAccess, scoped=False)
    return PodAccess(pods="absent")


async def _list_used_namespaces(api: ApiClient) -> list[str]:
    listed = (await api.fetch_json("/namespaces", Namespaces, scoped=False)).namespaces
    return [each.namespace for each in listed if each.instances]


async def _has_service(api: ApiClient, namespace: str, service: str) -> bool:
    with contextlib.suppress(RefusedError):
        path = f"/services/{quote(service, safe='')}"
        return bool((await api.fetch_json(path, ServiceList, query={"namespace": namespace})).instances)
    return False
