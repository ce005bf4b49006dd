"""A service's private instances, which are sent only to callers on the same machine."""

from collections.abc import Iterator
from typing import NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook_registry.naming.model.shared_networks import Machine


class PrivateInstance(NamedTuple):
    """``metadata_size`` counts toward the quotas. It excludes overrides, which have their own quota."""

    instance: Instance
    machine: Machine
    metadata_size: int


def _pair_addresses(machine: Machine) -> list[tuple[str, str]]:
    return [(machine.source, address) for address in machine.addresses]


class PrivateInstances:
    """A service's private instances, indexed by key and by machine.

    A key can have several instances, because two laptops can both register ``172.17.0.1:8080``. They are
    ordered by precedence, with the highest last.
    """

    def __init__(self) -> None:
        self.count = 0
        self.by_key: dict[InstanceKey, list[PrivateInstance]] = {}
        self._by_address: dict[tuple[str, str], dict[InstanceKey, Instance]] = {}

    def __iter__(self) -> Iterator[PrivateInstance]:
        return (each for at_key in self.by_key.values() for each in at_key)

    def replace_instances(self, key: InstanceKey, new: list[PrivateInstance]) -> list[PrivateInstance]:
        """Replace the instances stored under a key, and return the previous instances."""
        old = self.by_key.pop(key, [])
        self.count += len(new) - len(old)
        for address in {address for each in old for address in _pair_addresses(each.machine)}:
            del self._by_address[address][key]
            if not self._by_address[address]:
                del self._by_address[address]
        if new:
            self.by_key[key] = new
        for each in new:
            for address in _pair_addresses(each.machine):
                self._by_address.setdefault(address, {})[key] = each.instance
        return old

    def list_on_machine(self, machine: Machine) -> list[Instance]:
        found: dict[InstanceKey, Instance] = {}
        for address in _pair_addresses(machine):
            found.update(self._by_address.get(address, ()))
        return list(found.values())
