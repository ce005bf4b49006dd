"""Suggests how an administrator can allow a relayed request that the registry has denied."""

import zlib
from collections.abc import Callable, Iterable
from typing import Final

from rollbook.errors import Problem
from rollbook_common.api.nacos_clients import OWN_ADDRESS_ADVICE
from rollbook_common.nacos.namespace_aliases import NamespaceAlias
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.api.rejected_clients import SETTINGS
from rollbook_registry.auth.core.config_access import is_dubbo_revision
from rollbook_registry.auth.core.grant_evaluation import MissingGrant
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import READ

_RULES_VALUE: Final = "the chart value kubernetesNamespaces"
_DUBBO_GROUPS: Final = ("dubbo", "mapping")

type _OfferAlias = Callable[[str], NamespaceAlias | None]


def find_closed_namespace(problem: Problem) -> str:
    """Return the Rollbook namespace that a denied request lacks a rule for, or an empty string."""
    if isinstance(problem, MissingGrant) and problem.key is not None and problem.is_outside_namespaces:
        return problem.key[0]
    return problem.subject.partition("/")[0] if problem.setting == "--kubernetes-namespaces" else ""


def explain_remedy(
    problem: Problem, identity: ClientIdentity | None, *, has_address: bool, offer_alias: _OfferAlias
) -> str:
    """Return the command or the chart value that allows the request, or an empty string if there is none.

    Args:
        offer_alias: Returns the alias that would keep the application out of a namespace, if there is one.
    """
    if identity is not None and (namespace := find_closed_namespace(problem)):
        return _describe_alias(offer_alias(namespace)) + _describe_missing_rule(identity, namespace)
    if identity is not None and identity.service_account and isinstance(problem, MissingGrant):
        return _describe_missing_grant(problem, identity, offer_alias)
    if problem.setting in SETTINGS:
        value, advice = SETTINGS[problem.setting]
        return f"Check the chart value {value}. {advice}"
    if problem.field == "ip":
        return OWN_ADDRESS_ADVICE if has_address else "Check that the operator is running."
    return ""


def join_remedies(remedies: Iterable[str]) -> str:
    """Return one remedy per line. A missing rule comes first, because it can make the others unnecessary."""
    return "\n".join(sorted(filter(None, remedies), key=lambda remedy: _RULES_VALUE not in remedy))


def _describe_missing_grant(problem: MissingGrant, identity: ClientIdentity, offer_alias: _OfferAlias) -> str:
    if problem.key is None:
        return "To grant access, assign a role to the pod's service account."
    # A pod cannot write in its own namespace either, so an alias helps only with reads.
    alias = offer_alias(problem.key[0]) if problem.access == READ else None
    command = _make_role_command(problem, problem.key, identity)
    return f"{_describe_alias(alias)}To grant access, run: {command}"


def _describe_missing_rule(identity: ClientIdentity, namespace: str) -> str:
    return (
        "To share the requested namespace with every other environment that uses it, append "
        f'"{identity.kubernetes_namespace}={namespace}/*" to {_RULES_VALUE}. Keep the existing entries, such '
        'as "*=./*". After changing a value, run helm upgrade, and recreate the pod.'
    )


def _describe_alias(alias: NamespaceAlias | None) -> str:
    if alias is None:
        return ""
    return (
        "To share only the pod's own namespace, with all the applications in it, add "
        f'"{alias}" to the chart value nacosNamespaceAliases. '
    )


def _make_role_command(problem: MissingGrant, key: tuple[str, str, str], identity: ClientIdentity) -> str:
    namespace, group, name = key
    if problem.access == READ:
        pattern = f"{namespace}/*/*"  # Applications typically read from several groups.
    elif is_dubbo_revision(group, name):
        pattern = f"{namespace}/*/{name}"  # The group changes whenever the application's metadata does.
    else:
        pattern = f"{namespace}/{group}/*"
    option = f"{problem.access}_services" if problem.field == "service" else problem.access
    account = identity.service_account
    grants = {option: [pattern]}
    if identity.runs_dubbo and option == READ and group in _DUBBO_GROUPS:
        # Dubbo publishes its metadata next, so it would fail again with only read access.
        grants["write"] = [f"{namespace}/{each}/*" for each in _DUBBO_GROUPS]
    # The command replaces any role with the same name, so each grant needs a name of its own.
    checksum = zlib.crc32(f"{account} {grants}".encode())
    role = f"{account.partition('/')[0][:30]}-{problem.access}-{checksum:08x}"
    return format_command(t"rollbook roles set {role}", service_account=account, **grants)
