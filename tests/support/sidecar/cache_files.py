"""Sample instance lists for the sidecar's cache file, and a writer for crash tests."""

import asyncio

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_sidecar.discovery.cache_file import CacheFile, SavedList


def a_list(name: str = "orders", *ports: int, heard: float = 0.0) -> SavedList:
    instances = tuple(Instance(key=f"10.0.0.1:{p}:DEFAULT", ip="10.0.0.1", port=p) for p in ports or (80,))
    service = ServiceKey("public", "DEFAULT_GROUP", name)
    return SavedList(service=service, revision="r.1", heard=heard, instances=instances)


class Lists:
    """A fixed source of instance lists for ``CacheFile.save_lists``."""

    def __init__(self, *lists: SavedList) -> None:
        self.lists = list(lists)
        self.cache_age = 0.0

    def get_save_marker(self):
        return list(self.lists)

    def export_lists(self, now):
        return list(self.lists)


def names(life: int, n: int) -> list[str]:
    """Return the service names that the given run writes in its ``n``-th save."""
    return [f"of-{life}-{n}-{i}" for i in range(30)]


def check_copy(directory, told) -> None:
    """Check that the file holds either the last reported save or the save that was in progress."""
    kept = CacheFile(directory / "lists", interval=0.1).load_lists()
    assert kept is not None
    life, n = told[-1]
    assert [each.service.name for each in kept.lists] in (names(life, n), names(life, n + 1))


def save_lists_continuously(directory, life, tell):
    """Save different lists as fast as possible, and report each completed save."""

    async def main():
        cache_file = CacheFile(directory / "lists", interval=0.1)
        for n in range(1_000_000):
            await cache_file.save_lists(Lists(*(a_list(name, *range(1, 10)) for name in names(life, n))))
            tell((life, n))

    asyncio.run(main())
