"""The limits on proposals, and the ETag that ties a reviewer's decision to the diff that they saw."""

import hashlib
from typing import Final

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.records import PROPOSAL, VersionKey
from rollbook_registry.configs.core.size_accounting import measure_record
from rollbook_registry.storage.core.record_kind import RecordChange

MAX_PROPOSALS: Final = 1000
MAX_PROPOSAL_PERCENT: Final = 10
"""The share of ``--max-config-bytes`` that proposals can use, so that they cannot crowd out publishes."""


def make_no_proposal_error(key: ConfigKey) -> Problem:
    return Problem("not_found", Phrase("%(config)s has no pending proposal", config=key), field="dataId")


def compute_proposal_etag(catalog: ConfigCatalog, key: ConfigKey) -> str:
    """Identify the current state of both a proposal and the regular version that it would replace.

    Version numbers start again after a proposal is removed or a deleted configuration is purged, so the ETag
    also covers the content and the time of each side.
    """
    records = catalog.find_record(VersionKey(key, PROPOSAL)), catalog.find_record(VersionKey(key))
    state = [(r.version, r.md5, r.changed_at, r.note) if r is not None else None for r in records]
    return hashlib.sha256(ascii((str(key), state)).encode()).hexdigest()[:16]


def check_reviewed(catalog: ConfigCatalog, key: ConfigKey, etag: str) -> None:
    """Raise 404 if there is no proposal, or 412 if ``etag`` is stale. The error omits the current ETag."""
    if catalog.find_record(VersionKey(key, PROPOSAL)) is None:
        raise make_no_proposal_error(key)
    if etag != compute_proposal_etag(catalog, key):
        raise Problem(
            "precondition_failed",
            Phrase(
                "%(config)s or its proposal has changed since you reviewed it; review the proposal again",
                config=key,
            ),
            field="If-Match",
        )


def check_proposal_limits(
    catalog: ConfigCatalog, key: ConfigKey, changes: list[RecordChange], *, max_bytes: int
) -> None:
    """Raise 429 unless a proposal fits. Unlike a publish, it never purges the history of deletions."""
    growth = catalog.measure_growth(changes).size
    used = sum(record.size + measure_record(config, record) for config, record in catalog.proposals.items())
    room = min(max_bytes * MAX_PROPOSAL_PERCENT // 100 - used, max_bytes - catalog.stored_bytes)
    if growth > max(0, room) or (key not in catalog.proposals and len(catalog.proposals) >= MAX_PROPOSALS):
        raise Problem(
            "limit_reached",
            Phrase(
                "there is no room for this proposal: at most %(count)s proposals can be pending, and they "
                "can use only free space, up to %(percent)s percent of --max-config-bytes",
                count=MAX_PROPOSALS,
                percent=MAX_PROPOSAL_PERCENT,
            ),
            setting="--max-config-bytes",
        )
