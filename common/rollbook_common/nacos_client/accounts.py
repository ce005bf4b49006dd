"""Reads the users, roles and permissions of Nacos, which requires an administrator."""

from typing import Final, NamedTuple

from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.json_endpoints import Response, read_list

_QUERY: Final = {"search": "accurate"}


class Permission(Response, frozen=True):
    role: str
    resource: str
    action: str


class Accounts(NamedTuple):
    roles_by_user: dict[str, list[str]]
    permissions_by_role: dict[str, list[Permission]]


class _User(Response, frozen=True):
    username: str


class _Binding(Response, frozen=True):
    username: str
    role: str


async def read_accounts(api: RemoteHttpApi) -> Accounts:
    async def read_all[T](type_: type[T], name: str) -> list[T]:
        return await read_list(api, type_, {f"/v3/auth/{name}/list": _QUERY, f"/v1/auth/{name}s": _QUERY})

    accounts = Accounts({user.username: [] for user in await read_all(_User, "user")}, {})
    for binding in await read_all(_Binding, "role"):
        if binding.username in accounts.roles_by_user:  # Nacos keeps the roles of a deleted user
            accounts.roles_by_user[binding.username].append(binding.role)
    for permission in await read_all(Permission, "permission"):
        accounts.permissions_by_role.setdefault(permission.role, []).append(permission)
    return accounts
