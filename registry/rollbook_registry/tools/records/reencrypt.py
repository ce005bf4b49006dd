"""Rewrites all records with the first key, while registries keep serving them.

Each record is replaced by compare-and-swap, so a concurrent write wins and an interruption loses nothing. The
store remembers that its history is pending until the old values have been erased, which makes it safe to
repeat the command. The command succeeds only after a fresh load has found nothing left to do.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import batched
from typing import Final

from rollbook.errors import Problem
from rollbook_common.api.encryption import HISTORY_ERASED, HISTORY_MANUAL, HISTORY_PENDING, NO_KEY
from rollbook_common.program.progress import Progress
from rollbook_common.program.wording import format_count
from rollbook_registry.storage.core.encryption import KEYS_FLAG, EncryptionState, read_key_id
from rollbook_registry.storage.core.interface import (
    MAX_BATCH_BYTES,
    KeyChange,
    measure_batch,
    split_into_batches,
)
from rollbook_registry.storage.encrypted_store import EncryptedStore
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.generated_records import IDENTITY_KEY

MAX_PASSES: Final = 10
BATCH_SIZE: Final = 16
CONCURRENT_READS: Final = 2
"""More reads of large values at the same time could exceed ``--etcd-timeout`` on a busy member."""
AGREEMENT_CHECKS: Final = 20
AGREEMENT_CHECK_INTERVAL: Final = 0.5


async def reencrypt_records(
    open_store: Callable[[], AbstractAsyncContextManager[EncryptedStore]], report: Callable[[str], None]
) -> str:
    """Do the whole job and return its summary. ``report`` receives what is left to an administrator."""
    rewritten: set[str] = set()
    has_erased = False
    for _ in range(MAX_PASSES):
        # Registries keep writing, so each pass loads the store again and performs only the next step.
        async with open_store() as store:
            await _wait_for_first_key(store)
            first, state = store.write_key, store.encryption

            outdated = {key for key, key_id in store.key_ids.items() if key_id != first}
            # A registry discards a local copy of etcd whose origin it cannot read.
            outdated.discard(ORIGIN_KEY)
            if outdated:
                # Rewriting leaves the old values in the history. Record this first, in case of a crash.
                await store.write_state(EncryptionState(first, HISTORY_PENDING))
                await _rewrite_records(store, sorted(outdated))
                rewritten.update(outdated - {IDENTITY_KEY})
                has_erased = False
                continue

            if state is not None and first == NO_KEY:
                # No encrypted record is left, so the store no longer needs to be marked as encrypted.
                await store.write_state(None)
                continue

            # Erase the history even if it is already marked as erased. A store gets that mark if it is empty
            # when it receives its key, but its files can still contain deleted values.
            if state is not None and not has_erased:
                remaining_steps = await store.inner.erase_history()
                history = HISTORY_ERASED
                if remaining_steps:
                    report(remaining_steps)
                    # A history that was marked as erased keeps that mark, so `rollbook doctor` does not warn.
                    if state.history != HISTORY_ERASED:
                        history = HISTORY_MANUAL
                # If someone else has changed the state in the meantime, a later pass erases again.
                has_erased = await store.write_state(EncryptionState(first, history))
                continue

            form = "in plaintext" if first == NO_KEY else f"encrypted with the key {first}"
            return f"{format_count(len(rewritten), 'record')} rewritten; all records are {form}"
    raise Problem("conflict", "the records keep changing to another key; run `rollbook doctor` for the cause")


async def _wait_for_first_key(store: EncryptedStore) -> None:
    """Give replicas that have just restarted time to agree on the key."""
    await store.adopt_first_key()
    for _ in range(AGREEMENT_CHECKS):
        if store.write_key == store.keys.first_id:
            return
        await asyncio.sleep(AGREEMENT_CHECK_INTERVAL)
        await store.read_state()
    raise Problem(
        "conflict",
        f"nothing was rewritten, because the first key in {KEYS_FLAG} is {store.keys.first_id}, but the "
        f"registry writes with {store.write_key}; restart every replica with this file, wait until all of "
        "them are ready, and run the command again",
    )


async def _rewrite_records(store: EncryptedStore, keys: Sequence[str]) -> None:
    corrupted, turns = [], asyncio.Semaphore(CONCURRENT_READS)

    async def read_stored(key: str) -> bytes | None:
        async with turns:
            return await store.inner.read_value(key)

    with Progress("Rewriting records", len(keys)) as progress:
        for some in batched(keys, BATCH_SIZE, strict=False):
            old = dict(zip(some, await asyncio.gather(*map(read_stored, some)), strict=True))
            changes = []
            for key, value in old.items():
                if value is None or read_key_id(value) == store.write_key:
                    continue  # It has been deleted or rewritten since the store was loaded.
                plain = store.keys.decrypt(key, value)
                if read_key_id(plain) != NO_KEY:
                    corrupted.append(key)  # `decrypt` returns its input unchanged if authentication fails.
                    continue
                new = store.keys.encrypt(key, plain, store.write_key)
                change = KeyChange(key, new)
                if measure_batch([change], {key: value}) <= MAX_BATCH_BYTES:
                    changes.append(change)
                    continue
                # The old and the new value do not fit into one batch together.
                with _leave_conflict_to_next_pass():
                    await store.inner.replace_large_value(key, old=value, new=new)
            for batch in split_into_batches(changes, old):
                with _leave_conflict_to_next_pass():
                    await store.inner.write_batch(batch, expect={key: old[key] for key, _ in batch})
            progress.advance(len(some))
    if corrupted:
        raise Problem(
            "bad_value",
            f"cannot decrypt {format_count(len(corrupted), 'corrupted record')}, including {corrupted[0]}; "
            "restore a backup or write the records again, and then repeat the command",
        )


@contextlib.contextmanager
def _leave_conflict_to_next_pass() -> Iterator[None]:
    try:
        yield
    except Problem as problem:
        if problem.code != "conflict":
            raise
