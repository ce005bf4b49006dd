"""The findings of a migration check."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final

import click
import msgspec

from rollbook.errors import Problem

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from rollbook_cli.manifests.schema import Record

UNCHECKED: Final = "unchecked"


class Finding(msgspec.Struct, frozen=True, order=True):
    """One reason to keep Nacos. ``namespace`` is its ID in Nacos, or empty if the finding is global."""

    namespace: str
    kind: str
    name: str
    state: str
    addresses: tuple[str, ...] = ()
    detail: str = ""


class Report:
    """Collects findings, and the records that would resolve some of them."""

    def __init__(self) -> None:
        self.namespaces: dict[str, str] = {}
        """The Rollbook namespace that each Nacos namespace was compared with."""
        self.findings: set[Finding] = set()
        self.records: dict[str, Record] = {}
        """The missing records by ID, because two Nacos namespaces can map to one Rollbook namespace."""

    @property
    def is_incomplete(self) -> bool:
        return any(finding.state == UNCHECKED for finding in self.findings)

    def add(
        self,
        namespace: str,
        kind: str,
        name: str,
        state: str,
        *,
        addresses: Iterable[str] = (),
        detail: str = "",
    ) -> None:
        self.findings.add(Finding(namespace, kind, name, state, tuple(sorted({*addresses})), detail))

    @contextlib.contextmanager
    def checking(self, namespace: str, kind: str, name: str = "") -> Iterator[None]:
        """Record a failed request as something that could not be checked, and continue after the block."""
        try:
            yield
        except Problem as problem:
            self.add(namespace, kind, name, UNCHECKED, detail=problem.detail)
        except click.ClickException as error:
            self.add(namespace, kind, name, UNCHECKED, detail=f"cannot read Rollbook: {error.message}")
