"""The checks of ``rollbook doctor`` for encryption keys and the progress of a key rotation.

Whether encryption is enabled at all is one of the security checks, which the registry evaluates itself.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import Final

from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.encryption import HISTORY_ERASED, HISTORY_MANUAL, NO_KEY, EncryptionStatus
from rollbook_common.api.installation import BackupStatus
from rollbook_common.program.wording import format_count

_REENCRYPT_ADVICE: Final = "Run `rollbook-records reencrypt` in a registry pod, or on the registry's host."


def check_encryption(
    first: ClusterView, views: Mapping[int, ClusterView], backups: BackupStatus | None = None
) -> Iterator[ClusterFinding]:
    """Check the encryption of the replica ``first``. ``views`` contains every replica that responded."""
    status = first.encryption
    if status is None:
        return
    yield _describe_records(first, status)
    unfinished = _check_write_key(views) or _check_rewrite(views) or _check_copies(views)
    if unfinished is not None:
        yield unfinished
    elif finding := _check_unused_keys(first, views, backups) or _check_missing_replicas(first, views):
        yield finding
    if status.history == HISTORY_MANUAL:
        advice = (
            "Unless you have already done so, follow the steps that `rollbook-records reencrypt` prints. The "
            "registry cannot verify them."
        )
        yield "warning", "etcd history", "old values remain until an etcd administrator erases them", advice
    for ordinal, own in _list_statuses(views):
        if own.leftover_files:
            place = f"the data directory of replica {ordinal}" if first.members else "the data directory"
            detail = f"{place} contains files that may hold plaintext: {shlex.join(own.leftover_files)}"
            yield "warning", "leftover files", detail, "Delete these files once you no longer need them."


def _list_statuses(views: Mapping[int, ClusterView]) -> list[tuple[int, EncryptionStatus]]:
    return [(n, view.encryption) for n, view in sorted(views.items()) if view.encryption is not None]


def _describe_form(key: str) -> str:
    return "in plaintext" if key == NO_KEY else f"with key {key}"


def _describe_records(view: ClusterView, status: EncryptionStatus) -> ClusterFinding:
    if view.store_failure:
        return "unchecked", "encryption", "could not be checked: the store is failing", ""
    counts = ", ".join(
        f"{format_count(status.records.get(key, 0), 'record')} {_describe_form(key)}"
        for key in dict.fromkeys([*status.keys, *status.records, NO_KEY])
    )
    return "ok", "encryption", f"{counts}; new records are written {_describe_form(status.write_key)}", ""


def _check_write_key(views: Mapping[int, ClusterView]) -> ClusterFinding | None:
    subject = "first encryption key"
    first_keys = {n: view.encryption.keys[0] if view.encryption else NO_KEY for n, view in views.items()}
    if len(set(first_keys.values())) > 1:
        keys = ", ".join(f"{key} on replica {n}" for n, key in sorted(first_keys.items()))
        advice = "Restart every replica with the same keys file."
        return "warning", subject, f"differs between the replicas: {keys}", advice
    for _, status in _list_statuses(views):
        if status.write_key != status.keys[0]:
            advice = "The replicas switch once all of them have this first key and can reach the store."
            return "warning", subject, f"{status.keys[0]} is not used for writing yet", advice
    return None


def _check_rewrite(views: Mapping[int, ClusterView]) -> ClusterFinding | None:
    statuses = [status for _, status in _list_statuses(views)]
    left = max(sum(s.records.values()) - s.records.get(s.write_key, 0) for s in statuses)
    if left:
        detail = f"{format_count(left, 'record')} must still be rewritten"
    elif any(status.history not in {HISTORY_ERASED, HISTORY_MANUAL} for status in statuses):
        detail = "the store may still contain old values from before the last key change"
    else:
        return None
    return "warning", "re-encryption", detail, _REENCRYPT_ADVICE


def _check_copies(views: Mapping[int, ClusterView]) -> ClusterFinding | None:
    failures = {n: views[n].store_copy_failure for n, s in _list_statuses(views) if s.has_outdated_copy}
    if not failures:
        return None
    replicas = ", ".join(f"{n} ({failure})" if failure else str(n) for n, failure in failures.items())
    detail = f"the local copy of etcd may still contain old values on these replicas: {replicas}"
    advice = "Each replica replaces its copy by itself. Fix any reported failure, and check again shortly."
    return "warning", "re-encryption", detail, advice


def _check_missing_replicas(first: ClusterView, views: Mapping[int, ClusterView]) -> ClusterFinding | None:
    replicas = ", ".join(str(peer.ordinal) for peer in first.members if peer.ordinal not in views)
    if not replicas:
        return None
    detail = f"the data directories of these unreachable replicas were not checked for old values: {replicas}"
    return "warning", "re-encryption", detail, "Run the command where it can reach every replica."


def _check_unused_keys(
    first: ClusterView, views: Mapping[int, ClusterView], backups: BackupStatus | None
) -> ClusterFinding | None:
    """Report the keys that can be removed, given that the replicas in ``views`` use only their first key."""
    subject = "unused encryption keys"
    others = (key for _, status in _list_statuses(views) for key in status.keys[1:] if key != NO_KEY)
    unused = list(dict.fromkeys(others))
    keys = ", ".join(unused)
    if not keys:
        return None
    # A replica reads its local copy of etcd at startup, so a stale copy can still need an old key.
    current = {n for n, view in views.items() if not view.store_failure and not view.store_copy_failure}
    if unknown := {first.ordinal, *(peer.ordinal for peer in first.members)} - current:
        replicas = ", ".join(map(str, sorted(unknown)))
        detail = f"do not remove {keys} yet: these replicas are unreachable or not up to date: {replicas}"
        advice = "Fix any store failures, and run the command where it can reach every replica."
        return "warning", subject, detail, advice
    if backups is not None:
        needed = [key for key in unused if key in backups.keys]
        if needed:
            uses = ", ".join(f"{key} ({format_count(backups.keys[key], 'backup')})" for key in needed)
            advice = "Before you remove these keys, wait for newer backups or save a copy of the keys."
            return (
                "warning",
                subject,
                f"no record uses {keys}, but retained backups still require these keys: {uses}",
                advice,
            )
        if backups.failure and not backups.last_success:
            detail = f"do not remove {keys} yet: the retained backups could not be checked"
            return "warning", subject, detail, "Resolve the backup failure first."
    advice = "Keep a copy elsewhere for as long as you keep backups from before the last key change."
    return "ok", subject, f"{keys} can be removed from the keys file", advice
