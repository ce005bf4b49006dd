"""Polls the registry through its Kubernetes Service, using a new connection for each lookup."""

import http.client
import json
import threading
import time
from typing import Self

from scenes.config_center import InstalledRegistry


class Lookups:
    """Looks up a service continuously and records the results and errors.

    Args:
        registry: an `InstalledRegistry`, which provides the address and a token.
        service: the service to look up.
        namespace: the service's Rollbook namespace.
        pause: seconds between two lookups.
    """

    def __init__(
        self, registry: InstalledRegistry, service: str, namespace: str = "public", *, pause: float = 0.02
    ) -> None:
        self._registry = registry
        self._path = f"/services/{service}?namespace={namespace}"
        self._pause = pause
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"lookups of {service}")
        self.done = 0
        self.failed: list[str] = []
        self.states: list[tuple[float, frozenset[tuple[str, bool]]]] = []
        """The time and content of each changed response, as a set of (``ip:port``, healthy) pairs."""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(self._pause):
            begun = time.time()
            try:
                found = self.fetch()
                if not self.states or self.states[-1][1] != found:
                    self.states.append((begun, found))
                self.done += 1
            except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
                self.failed.append(f"{begun:.3f}, after {time.time() - begun:.3f} s: {error!r}")

    @property
    def lists(self) -> list[frozenset[tuple[str, bool]]]:
        """Return the received lists in order."""
        return [found for _, found in self.states]

    def fetch(self) -> frozenset[tuple[str, bool]]:
        connection = http.client.HTTPConnection(self._registry.address, timeout=5)
        try:
            headers = {"Authorization": f"Bearer {self._registry.token}"}
            connection.request("GET", self._path, headers=headers)
            answer = connection.getresponse()
            body = json.loads(answer.read())
            if answer.status != http.HTTPStatus.OK:
                raise ValueError(f"{answer.status}: {body}")
            return frozenset((f"{i['ip']}:{i['port']}", i["healthy"]) for i in body["instances"])
        finally:
            connection.close()
