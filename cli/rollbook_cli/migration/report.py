"""The findings of a migration check."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Final

import click
import msgspec

from rollbook.errors import Problem
from rollbook_cli.manifests.schema import Record, record_id
from rollbook_cli.manifests.validation import check_record

UNCHECKED: Final = "unchecked"

NOT_CHECKED: Final = (
    "Clients that are not running, or that only send occasional HTTP requests, such as scripts.",
    "Prometheus, Istio, and Nacos 1.x clients that wait for a configuration that neither side has.",
    "Tag releases that are older than the history or predate Nacos 2.5, unless --gray-tags names them.",
    "Gray releases of configurations without regular content on either side, and configuration history.",
    "Edits of instances that Nacos does not list, because they are unhealthy or the bridge has stopped.",
    "Passwords, LDAP users, anonymous access, and permissions that only Rollbook grants.",
    "Server settings (quotas, rate limits, switches, plugins), and instance clusters without instances.",
)
"""What Nacos stores or serves, but either does not reveal or has no counterpart for in Rollbook."""


class Finding(msgspec.Struct, frozen=True, order=True):
    """One reason to keep Nacos. ``namespace`` is its ID in Nacos, or empty if the finding is global."""

    namespace: str
    kind: str
    name: str
    state: str
    addresses: tuple[str, ...] = ()
    detail: str = ""
    is_in_manifests: bool = False
    """Whether applying the output of ``--manifests`` resolves the finding."""


class Report:
    """Collects findings, and the records that would resolve some of them."""

    def __init__(self) -> None:
        self.namespaces: dict[str, str] = {}
        """The Rollbook namespace that each Nacos namespace was compared with."""
        self.findings: set[Finding] = set()
        self.notes: set[Finding] = set()
        """Differences that users should know about, but that are no reason to keep Nacos."""
        self.not_checked = [*NOT_CHECKED]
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
        is_in_manifests: bool = False,
    ) -> None:
        distinct = tuple(sorted({*addresses}))
        self.findings.add(Finding(namespace, kind, name, state, distinct, detail, is_in_manifests))

    def note(self, namespace: str, kind: str, name: str, detail: str) -> None:
        self.notes.add(Finding(namespace, kind, name, "note", detail=detail))

    def add_record(self, record: Record) -> None:
        """Keep a record for ``--manifests``, or raise a ``Problem`` if Rollbook would reject it."""
        check_record(record)
        self.records.setdefault(record_id(record), record)

    @contextlib.contextmanager
    def checking(self, namespace: str, kind: str, name: str = "") -> Iterator[None]:
        """Record a failed request as something that could not be checked, and continue after the block."""
        try:
            yield
        except Problem as problem:
            self.add(namespace, kind, name, UNCHECKED, detail=problem.detail)
        except click.ClickException as error:
            self.add(namespace, kind, name, UNCHECKED, detail=f"cannot read Rollbook: {error.message}")
