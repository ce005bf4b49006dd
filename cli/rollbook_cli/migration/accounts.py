"""Checks that each Nacos user exists in Rollbook, and can do there everything that it can do in Nacos.

Effective permissions are compared, so Rollbook's roles can have other names and be organized differently.
"""

import functools
import itertools
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal, cast

import msgspec

from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.admin.roles import BUILT_IN_ROLES, PROPOSE, READ, WRITE, WRITE_ONLY, Permissions
from rollbook_cli.connection.api_client import ApiClient, suppress_refusal
from rollbook_cli.manifests.registry_requests import fetch_records, map_in_parallel
from rollbook_cli.manifests.schema import GrantSpec, Role, ServiceGrantSpec, record_id
from rollbook_cli.migration.report import Report
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_common.api.responses import UserList
from rollbook_common.nacos.permission_resources import (
    ADMINISTRATOR_ROLE,
    CONFIG,
    NAMING,
    Resource,
    parse_resource,
)
from rollbook_common.nacos_client.accounts import Accounts, Permission

type _Need = tuple[Literal["read", "write", "write-only"], Resource]

_RESERVED_ROLES: Final = {*BUILT_IN_ROLES, "pods"}
_REGULAR_EXPRESSION: Final = re.compile(r"[^\w.:*/@-]|^[^:]*\.|[:/]\.\*")
"""Nacos evaluates a resource as a regular expression, but Rollbook supports only wildcards."""
_OR_IGNORE: Final = "or name the user in --ignore-users"


class AccountComparison:
    def __init__(
        self, api: ApiClient, accounts: Accounts, report: Report, local_names: Mapping[str, str]
    ) -> None:
        self._api, self._accounts, self._report, self._local_names = api, accounts, report, local_names
        self._new_members: dict[str, set[str]] = {}
        """The users who lack some permission of each Nacos role."""

    async def run(self, ignored: Collection[str], login: str) -> None:
        """Compare all users. ``login`` is the user that reads Nacos, which need not exist in Rollbook."""
        report, users = self._report, self._accounts.roles_by_user
        if skipped := sorted(users.keys() & ignored):
            report.not_checked.append(f"The users in --ignore-users: {', '.join(skipped)}.")
        names = users.keys() - ignored
        present = await self._fetch_users() if names else {}
        restricted = []
        for name in names:
            is_administrator = ADMINISTRATOR_ROLE in users[name]
            create = format_follow_up(t"rollbook user set {name}")
            promote = format_follow_up(t"rollbook user set {name}", administrator=True)
            if name == login and name not in (present or ()):
                report.note(
                    "", "user", name, "it does not exist in Rollbook; create it if applications use it"
                )
            elif present is None:
                report.add("", "user", name, "missing", detail=f"enable logins in Rollbook, {_OR_IGNORE}")
            elif name not in present:
                command = f"{create} && {promote}" if is_administrator else create
                report.add("", "user", name, "missing", detail=f"run `{command}`, {_OR_IGNORE}")
            elif is_administrator and not present[name]:
                detail = f"the user is an administrator only in Nacos; run `{promote}`, {_OR_IGNORE}"
                report.add("", "permission", name, "missing", detail=detail)
            elif not present[name]:
                restricted.append(name)
        await map_in_parallel(self._compare_permissions, restricted, label="Comparing permissions")
        if self._new_members:
            await self._add_roles()

    async def _fetch_users(self) -> dict[str, bool] | None:
        """Return whether each user is an administrator, or ``None`` if logins are disabled in Rollbook."""
        with suppress_refusal("conflict"):
            found = await self._api.fetch_json("/users", UserList, scoped=False)
            return {user.username: user.administrator for user in found.users}
        return None

    async def _compare_permissions(self, user: str) -> None:
        add = functools.partial(self._report.add, "", "permission", user)
        granted = await self._api.fetch_json(
            "/permissions", Permissions, query={"client": user}, scoped=False
        )
        for role in self._accounts.roles_by_user[user]:
            for each in self._accounts.permissions_by_role.get(role, ()):
                subject = f"{each.action} on {each.resource} from the role {role}"
                if (needs := _translate(each, self._local_names)) is None:
                    advice = f"rewrite it as NAMESPACE:GROUP:TYPE/NAME with only wildcards, {_OR_IGNORE}"
                    add("unsupported", detail=f"Rollbook cannot express {subject}; {advice}")
                elif not all(_is_granted(need, granted) for need in needs):
                    detail = f"{subject}; grant it with --manifests, {_OR_IGNORE}"
                    add("missing", detail=detail, is_in_manifests=True)
                    self._new_members.setdefault(role, set()).add(user)

    async def _add_roles(self) -> None:
        roles = {r.record.identity: cast("Role", r.record) for r in await fetch_records(self._api, Role)}
        for name, users in sorted(self._new_members.items()):
            permissions = self._accounts.permissions_by_role[name]
            needs = [need for each in permissions for need in _translate(each, self._local_names) or ()]
            role = _make_role(name, users, needs, roles)
            roles[role.name] = self._report.records[record_id(role)] = role


def _translate(permission: Permission, local_names: Mapping[str, str]) -> list[_Need] | None:
    """Return the equivalent grants in Rollbook, or ``None`` if there are none."""
    text, can_read, can_write = permission.resource, "r" in permission.action, "w" in permission.action
    if text.startswith("console/") or not (can_read or can_write):
        return []  # it has no effect in Nacos
    if _REGULAR_EXPRESSION.search(text) or not (resource := parse_resource("*:*" if text == "*" else text)):
        return None
    pattern = resource.namespace
    namespaces = {local for remote, local in local_names.items() if matches_wildcards(pattern, remote)}
    if WILDCARD in pattern:
        namespaces = {pattern, *(name for name in namespaces if not matches_wildcards(pattern, name))}
    access: Final = (WRITE if can_read else WRITE_ONLY) if can_write else READ
    return [(access, resource._replace(namespace=name)) for name in sorted(namespaces or {pattern})]


def _is_granted(need: _Need, granted: Permissions) -> bool:
    """A pattern covers another if it matches that pattern's text, because only ``*`` can match a ``*``."""
    access, (type_, *names) = need
    configs = [
        (READ if g.access == PROPOSE else g.access, g.namespace, g.group, g.data_id) for g in granted.configs
    ]
    grants = {CONFIG: configs}
    if granted.services_enforced:
        grants[NAMING] = [(g.access, g.namespace, g.group, g.service) for g in granted.services]
    return all(
        any(
            level in {part, WRITE} and all(map(matches_wildcards, scope, names, strict=True))
            for level, *scope in given
        )
        for kind, given in grants.items()
        if type_ in {kind, WILDCARD}
        for part in ((READ, WRITE_ONLY) if access == WRITE else (access,))
    )


def _make_role(name: str, users: Iterable[str], needs: list[_Need], present: Mapping[str, Role]) -> Role:
    """Build a role that gives nobody more than they have in Nacos.

    A Rollbook role of the same name is reused only if it has the same grants. Otherwise, either its members
    or the new members would gain permissions.
    """
    grants = [
        GrantSpec(access=a, namespace=r.namespace, group=r.group, data_id=r.name, services=r.type == WILDCARD)
        for a, r in needs
        if r.type != NAMING
    ]
    service_grants = [
        ServiceGrantSpec(access=a, namespace=r.namespace, group=r.group, service=r.name)
        for a, r in needs
        if r.type == NAMING
    ]
    base = re.sub(r"[^0-9A-Za-z_.@-]+", "-", name).strip("_.@-") or "nacos-role"
    for candidate in itertools.chain([base], (f"{base}-{n}" for n in itertools.count(2))):
        role = present.get(candidate) or Role(name=candidate, grants=grants, service_grants=service_grants)
        if candidate not in _RESERVED_ROLES and {*role.grants, *role.service_grants} == {
            *grants,
            *service_grants,
        }:
            break
    return msgspec.structs.replace(role, users=sorted({*role.users, *users}))
