"""Determines the namespace that a client uses when the program does not specify one."""

import contextlib
import copy
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import DEFAULT_NAMESPACE, UNSET_NAMESPACE, ServiceKey, check_namespace
from rollbook.patterns import Pattern

KUBERNETES_NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")

type Namespaced = Entry | EntryRef | ServiceKey | Pattern


class OwnNamespace:
    """A client's namespace, which never changes once it is known.

    If the pod has the ``rollbook.io/namespace`` annotation, the webhook passes its value in an environment
    variable. Otherwise, the namespace depends on the namespace rules, so the client receives it from the
    registry when it first connects. Until then, `name` is empty and changes to entries are queued.
    """

    def __init__(self, chosen: str | None) -> None:
        self.name = "" if chosen is None else check_namespace(chosen)
        # The webhook cannot see variables from envFrom or the image. It sets a separate variable with lower
        # precedence, so that it never overrides the user's ROLLBOOK_NAMESPACE.
        for variable in ("ROLLBOOK_NAMESPACE", "ROLLBOOK_POD_NAMESPACE"):
            if not self.name and (value := os.environ.get(variable, "").strip()):
                self.name = check_namespace(value, variable)
        if not self.name and "KUBERNETES_SERVICE_HOST" not in os.environ:
            self.name = DEFAULT_NAMESPACE
        self._held_back: list[Callable[[], None]] = []

    def accept_offer(self, offered: str) -> None:
        self.name = self.name or offered or DEFAULT_NAMESPACE
        while self._held_back:
            self._held_back.pop(0)()

    def resolve(self, namespace: str) -> str:
        if namespace is not UNSET_NAMESPACE:
            return namespace
        if not self.name:
            raise RuntimeError("the pod's namespace is not known yet; pass it, or await wait_connected()")
        return self.name

    def fill[T: Namespaced](self, item: T) -> T:
        if item.namespace is not UNSET_NAMESPACE:
            return item
        return copy.replace(item, namespace=self.resolve(UNSET_NAMESPACE))  # type: ignore[arg-type, return-value]

    def fill_and_call[T: Namespaced](self, change: Callable[[list[T]], None], items: Sequence[T]) -> None:
        """Pass the items to a function, either now or as soon as the namespace is known."""
        if self.name:
            change([self.fill(item) for item in items])
        else:
            self._held_back.append(lambda: self.fill_and_call(change, items))


def read_kubernetes_namespace() -> str:
    with contextlib.suppress(OSError):
        return KUBERNETES_NAMESPACE_FILE.read_text().strip()
    return ""
