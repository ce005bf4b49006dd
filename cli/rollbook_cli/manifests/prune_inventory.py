"""Tracks which records belong to each set of manifests, for ``rollbook apply --prune``.

A set is identified by its name together with the command's ``--namespace`` and ``--group``, because the same
files define different records when those options differ. Its inventory lists the IDs of its records, and is
stored in configurations named ``NAME:NAMESPACE:GROUP:PART.json``.

Three rules keep pruning safe without locks or transactions:

- An ID is added before its record is written, and removed after its record is deleted. An interrupted run
  therefore never loses track of a record.
- A record is deleted only if no other inventory lists it. Records can move between sets in either order, and
  no set ever has to modify another set's inventory.
- A large inventory is split into parts, and an ID never moves from one part to another. Each part can
  therefore be updated on its own.

A store can also contain inventories named ``NAME.json``, which record no namespace and so belong to no set.
They are never changed. Like any other inventory, they protect the records that they list from pruning.
"""

import hashlib
import itertools
import re
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

import click
import msgspec

from rollbook.model.configs import compute_md5, make_precondition
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import fetch_formal_text, publish_text
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.manifests.registry_requests import can_read_all_configs

INVENTORY_GROUP: Final = "rollbook-apply"
"""The configuration group in which ``apply --prune`` stores its inventories."""

MAX_PART_BYTES: Final = MAX_CONFIG_BYTES // 2

SET_NAME: Final = re.compile(r"[0-9A-Za-z][0-9A-Za-z_.-]{0,99}")

_INVENTORY_ID: Final = re.compile(rf"({SET_NAME.pattern})\.json|({SET_NAME.pattern}:.+):[0-9]+\.json")

_SCOPE: Final = {"namespace": DEFAULT_NAMESPACE, "group": INVENTORY_GROUP}

_MAX_LABEL_LENGTH: Final = 240
"""Leaves room for the part number and the extension within the maximum length of a data ID."""

_BYTES_PER_LINE: Final = len("  ,\n")


class _Part(NamedTuple):
    identities: frozenset[str] = frozenset()
    md5: str = ""


def is_inventory(*, namespace: str, group: str, data_id: str) -> bool:
    return (namespace, group) == (DEFAULT_NAMESPACE, INVENTORY_GROUP) and bool(_get_label(data_id))


def _get_label(data_id: str) -> str:
    """Return the set that a configuration belongs to, or an empty string if it is not an inventory."""
    found = _INVENTORY_ID.fullmatch(data_id)
    return found[1] or found[2] if found else ""


class PruneSet:
    """The inventory of one set during one run. Call :meth:`load` first.

    Args:
        wanted: the IDs of the records in the manifests.

    Attributes:
        gone: the IDs that are in the inventory but no longer in the manifests.
    """

    def __init__(self, api: ApiClient, name: str, wanted: Iterable[str]) -> None:
        self._api = api
        self._name = name
        self._wanted = frozenset(wanted)
        self._namespace = api.scope["namespace"]
        self._label = f"{name}:{self._namespace}:{api.scope['group']}"
        if len(self._label) > _MAX_LABEL_LENGTH:
            self._label = f"{name}:{hashlib.sha256(self._label.encode()).hexdigest()}"
        self._parts: dict[str, _Part] = {}
        self._others: dict[str, _Part] = {}
        self._previous = frozenset[str]()
        self.gone = frozenset[str]()

    async def load(self) -> None:
        for data_id in await self._list_inventories():
            if _get_label(data_id) == self._label:
                self._parts[data_id] = await self._fetch(data_id)
        self._previous = self._stored
        self.gone = self._previous - self._wanted

    @property
    def _stored(self) -> frozenset[str]:
        return frozenset[str]().union(*(part.identities for part in self._parts.values()))

    async def check_can_prune(self, identities: Collection[str], *, is_explicit: bool) -> None:
        """Raise an error if the records to prune might belong to another set or environment.

        If ``is_explicit`` is true, only records in the selected namespace can be pruned.
        """
        others = _get_namespaces(identities) - {self._namespace}
        if is_explicit and others:
            raise click.ClickException(
                f"refusing to prune records of the set {self._name} from namespace {min(others)}, which does "
                f"not match --namespace {self._namespace}. To keep them, use another --prune name. To prune "
                f"them, omit --namespace and set ROLLBOOK_NAMESPACE={self._namespace}"
            )
        before, after = (_get_namespaces(each) | {self._namespace} for each in (self._previous, self._wanted))
        emptied, added = _get_namespaces(identities) - after, after - before
        if emptied and added:
            raise click.ClickException(
                f"refusing to prune all records of the set {self._name} from namespace {min(emptied)} while "
                f"adding records to namespace {min(added)}, because these manifests may be meant for another "
                f"environment. To manage both namespaces, pass --namespace {min(added)} or another --prune "
                "name. To move the records, apply the old and new manifests together, and then remove the "
                "old ones"
            )
        if not await can_read_all_configs(self._api, **_SCOPE):
            raise click.ClickException(
                "cannot check whether other sets contain the records to prune: this requires permission to "
                f"read all configurations in namespace {DEFAULT_NAMESPACE}, group {INVENTORY_GROUP}"
            )

    async def find_other_owners(self) -> dict[str, str]:
        """Return the records in ``gone`` that another set currently contains, with that set's label.

        Raises:
            ClickException: another run has changed this set's inventory.
        """
        listed = await self._list_inventories()
        own = {data_id: md5 for data_id, md5 in listed.items() if _get_label(data_id) == self._label}
        if own != {data_id: part.md5 for data_id, part in self._parts.items()}:
            raise self._make_conflict_error()
        owners: dict[str, str] = {}
        for data_id in sorted(listed.keys() - own.keys()):
            if self._others.get(data_id, _Part()).md5 != listed[data_id]:
                self._others[data_id] = await self._fetch(data_id)
            shared = self._others[data_id].identities & self.gone
            owners |= dict.fromkeys(shared, _get_label(data_id))
        return owners

    async def add_wanted(self) -> frozenset[str]:
        """Add the records in the manifests to the inventory, and return those that are new to this set."""
        missing = sorted(self._wanted - self._stored, reverse=True)
        numbers = itertools.count(1)
        while missing:
            data_id = f"{self._label}:{next(numbers)}.json"
            identities = {*self._parts.get(data_id, _Part()).identities}
            size = sum(map(_measure, identities))
            while missing and size < MAX_PART_BYTES:
                size += _measure(missing[-1])
                identities.add(missing.pop())
            await self._update_part(data_id, frozenset(identities))
        return self._wanted - self._previous

    async def remove_gone(self) -> None:
        for data_id, part in list(self._parts.items()):
            await self._update_part(data_id, part.identities - self.gone)

    async def _list_inventories(self) -> dict[str, str]:
        """Return the MD5 hash of every inventory, keyed by data ID."""
        found = await self._api.list_configs(_SCOPE)
        return {each.data_id: each.md5 for each in found if _get_label(each.data_id)}

    async def _fetch(self, data_id: str) -> _Part:
        stored = await fetch_formal_text(self._api, data_id, **_SCOPE)
        try:
            return _Part(msgspec.json.decode(stored.text or b"[]", type=frozenset[str]), stored.md5)
        except msgspec.DecodeError:
            raise click.ClickException(
                f"the configuration {INVENTORY_GROUP}/{data_id} is not a valid inventory for "
                "`apply --prune`; restore an earlier version with `rollbook config rollback`"
            ) from None

    async def _update_part(self, data_id: str, identities: frozenset[str]) -> None:
        part = self._parts.get(data_id, _Part())
        if identities != part.identities:
            self._parts[data_id] = await self._store(data_id, part, identities)
            if not identities:
                del self._parts[data_id]

    async def _store(self, data_id: str, old: _Part, identities: frozenset[str]) -> _Part:
        """Replace a part, or delete it if it is empty, provided that nobody else has changed it."""
        text = msgspec.json.format(msgspec.json.encode(sorted(identities)))
        details = _SCOPE | {"description": f"Records managed by `rollbook apply --prune` as {self._name}"}
        try:
            if identities:
                await publish_text(self._api, data_id, text, expected_md5=old.md5, details=details)
            else:
                await self._api.delete_if_present(
                    config_url_path(data_id), _SCOPE, make_precondition(old.md5)
                )
        except RefusedError as error:
            if error.code == "precondition_failed":
                raise self._make_conflict_error() from None
            raise click.ClickException(f"cannot update the inventory for --prune: {error.message}") from None
        return _Part(identities, compute_md5(text))

    def _make_conflict_error(self) -> click.ClickException:
        return click.ClickException(
            f"another command is applying the set {self._name} or has just finished; wait for it, "
            "then run this command again"
        )


def _measure(identity: str) -> int:
    return len(msgspec.json.encode(identity)) + _BYTES_PER_LINE


def _get_place(identity: str) -> tuple[str, str] | None:
    """Return the namespace and group in a record ID. A Namespace has no group, and a Role has neither."""
    kind, namespace, group, *_ = *identity.split("/"), "", ""
    return None if kind == "Role" else (namespace, group)


def _get_namespaces(identities: Iterable[str]) -> set[str]:
    """Return the namespaces that contain the records, ignoring Namespace and Role records."""
    return {namespace for namespace, group in filter(None, map(_get_place, identities)) if group}
