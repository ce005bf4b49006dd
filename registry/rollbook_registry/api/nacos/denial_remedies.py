"""Suggests how an administrator can allow a relayed request that the registry has denied."""

import shlex
import zlib
from collections.abc import Iterable
from typing import Final

from rollbook.errors import Problem
from rollbook_common.api.nacos_clients import OWN_ADDRESS_ADVICE
from rollbook_registry.api.rejected_clients import SETTINGS
from rollbook_registry.auth.core.config_access import is_dubbo_revision
from rollbook_registry.auth.core.grant_evaluation import MissingGrant
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import READ

_ADD_RULE: Final = "To grant access, append"
_DUBBO_GROUPS: Final = ("dubbo", "mapping")


def explain_remedy(problem: Problem, identity: ClientIdentity | None, *, has_address: bool) -> str:
    """Return the command or the chart value that allows the request, or an empty string if there is none."""
    if identity is not None and identity.service_account and isinstance(problem, MissingGrant):
        return _describe_missing_grant(problem, identity)
    if identity is not None and problem.setting == "--kubernetes-namespaces":
        return _describe_missing_rule(identity, problem.subject.partition("/")[0])
    if problem.setting in SETTINGS:
        value, advice = SETTINGS[problem.setting]
        return f"Check the chart value {value}. {advice}"
    if problem.field == "ip":
        return OWN_ADDRESS_ADVICE if has_address else "Check that the operator is running."
    return ""


def join_remedies(remedies: Iterable[str]) -> str:
    """Return one remedy per line. A missing rule comes first, because it can make the others unnecessary."""
    return "\n".join(sorted(filter(None, remedies), key=lambda remedy: not remedy.startswith(_ADD_RULE)))


def _describe_missing_grant(problem: MissingGrant, identity: ClientIdentity) -> str:
    if problem.key is None:
        return "To grant access, assign a role to the pod's service account."
    if problem.is_outside_namespaces:
        return _describe_missing_rule(identity, problem.key[0])
    return f"To grant access, run: {_make_role_command(problem, problem.key, identity)}"


def _describe_missing_rule(identity: ClientIdentity, namespace: str) -> str:
    own = identity.kubernetes_namespace
    return (
        f'{_ADD_RULE} "{own}={namespace}/*" to the chart value kubernetesNamespaces, run helm upgrade, and '
        "restart the application. Helm replaces the whole list, so include your existing rules, such as "
        f'"*=./*". The new rule lets all pods in the Kubernetes namespace {own} register services and read '
        f"configurations in the Rollbook namespace {namespace}."
    )


def _make_role_command(problem: MissingGrant, key: tuple[str, str, str], identity: ClientIdentity) -> str:
    namespace, group, name = key
    if problem.access == READ:
        pattern = f"{namespace}/*/*"  # Applications typically read from several groups.
    elif is_dubbo_revision(group, name):
        pattern = f"{namespace}/*/{name}"  # The group changes whenever the application's metadata does.
    else:
        pattern = f"{namespace}/{group}/*"
    option = f"--{problem.access}-services" if problem.field == "service" else f"--{problem.access}"
    account = identity.service_account
    options = ["--service-account", account, option, pattern]
    if identity.runs_dubbo and option == "--read" and group in _DUBBO_GROUPS:
        # Dubbo publishes its metadata next, so it would fail again with only read access.
        for each in _DUBBO_GROUPS:
            options += ["--write", f"{namespace}/{each}/*"]
    grant = shlex.join(options)
    # The command replaces any role with the same name, so each grant needs a name of its own.
    role = f"{account.partition('/')[0][:30]}-{problem.access}-{zlib.crc32(grant.encode()):08x}"
    return f"rollbook roles set {role} {grant}"
