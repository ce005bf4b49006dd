"""Detects a remote namespace in ``--namespaces`` that does not exist, such as a display name.

Nacos accepts writes to any namespace ID, but its console shows only the namespaces that have been created.
Applications may nevertheless use such an ID, so a namespace also exists if it contains anything.
"""

from collections.abc import Awaitable, Callable, Iterable

import structlog

from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_bridge.remote_is_self_check import fetch_remote_boot_ids
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.nacos_client.listings import RemoteNamespace, RemoteServer
from rollbook_common.program.problems import suppress_problem

log = structlog.get_logger("rollbook.bridge")


async def check_remote_namespaces(settings: BridgeSettings) -> None:
    """Raise a ``Problem`` unless every remote namespace is known to exist."""
    for problem in (await find_unverified_namespaces(settings, settings.namespace_map)).values():
        raise problem


async def find_unverified_namespaces(
    settings: BridgeSettings, namespaces: Iterable[str]
) -> dict[str, Problem]:
    """Map each local namespace that fails the check to the reason.

    Raise a ``Problem`` if the check itself cannot run, for example because the remote side is down.
    """
    ids = settings.namespace_map
    wanted = [local for local in namespaces if ids[local] != DEFAULT_NAMESPACE]
    if not wanted:
        return {}
    problems = {}
    # A separate client keeps the warnings about these listings out of the bridge's status.
    async with RemoteServer(settings) as remote:
        try:
            names, reason = await remote.list_namespaces(), ""
        except Problem as problem:
            if problem.code not in {"forbidden", "not_found", "internal"}:
                raise
            names, reason = None, problem.detail
        for local in wanted:
            try:
                if names is None:
                    await _check_unlisted(remote, ids[local])
                    log.warning("remote_namespaces_not_verified", namespaces=[ids[local]], reason=reason)
                elif ids[local] not in names:
                    await _check_uncreated(settings, remote, local, names)
            except Problem as problem:
                if problem.code not in {"forbidden", "bad_value"}:
                    raise
                problems[local] = problem
    return problems


async def _check_uncreated(
    settings: BridgeSettings, remote: RemoteServer, local: str, names: dict[str, RemoteNamespace]
) -> None:
    id_ = settings.namespace_map[local]
    meant = [key for key, n in names.items() if id_.lower() in {key.lower(), n.title.lower()}]
    if not meant and any(await fetch_remote_boot_ids(settings)):
        return  # The remote side is Rollbook, where namespaces do not need to be created.
    # Applications can also use a display name as an ID by mistake. If configurations are already stored under
    # that name, accept it, because those applications depend on them.
    if await _is_in_use(id_, remote.list_configs, *([] if meant else [remote.list_services])):
        return
    advice = (
        "did you mean " + " or ".join(f"{local}={key}" for key in meant) + "?"
        if meant
        else "create it there, or use one of these IDs: " + ", ".join(sorted(names)[:20])
    )
    raise bad_value("--namespaces", id_, f"the ID of a namespace on the remote side; {advice}")


async def _is_in_use(namespace: str, *listings: Callable[[str], Awaitable[object]]) -> bool:
    """Return whether a namespace contains anything that the user may list."""
    for list_items in listings:
        with suppress_problem("forbidden"):
            if await list_items(namespace):
                return True
    return False


async def _check_unlisted(remote: RemoteServer, namespace: str) -> None:
    """Accept a namespace in which the user may list something, or which contains a service.

    Only administrators can list namespaces in Nacos 3. Other users are granted permissions by namespace ID.
    """
    try:
        await remote.list_configs(namespace)
    except Problem as problem:
        if problem.code != "forbidden":
            raise
        remote.warnings.clear()
        with suppress_problem("forbidden"):
            if await remote.list_services(namespace) or not remote.warnings:
                return
        detail = (
            f"missing read permission for the remote namespace {namespace}: {problem.detail}; without it, "
            f"the bridge cannot verify that {namespace} is a namespace ID"
        )
        raise Problem("forbidden", detail) from None
