"""Group commit for etcd.

Every commit costs a consensus round, an fsync on each member, and a notification to each replica, no matter
how many writes it contains. Writes that arrive while a commit is in flight are therefore combined into the
next commit. Each write becomes a nested transaction, so a failed precondition affects only that write.

Two writes that involve the same key never share a commit, because etcd evaluates all preconditions before it
applies any change.

When a member restarts or the leader changes, a commit can lose its response or be dropped without one. Most
writes replace the value that they expect, so at most one of two copies can succeed. Such a write is sent a
second time. Any other write fails as uncertain, because a late copy could overwrite a newer value.
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.storage.core.interface import MAX_BATCH_BYTES, MAX_CHANGES, KeyChange, StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError, NoLeaderError, WriteProgress
from rollbook_registry.storage.etcd.core import json_codec
from rollbook_registry.storage.etcd.watcher import EtcdWatcher

log = structlog.get_logger("rollbook.registry")

MAX_COMMIT_SPACING: Final = 0.1
"""Maximum seconds to wait for the response to one commit before sending the next."""

ELECTION_RETRY_DELAY: Final = 0.1

RESEND_AFTER: Final = 0.25
"""The fraction of the timeout after which a write that has no response is sent again."""

_SINGLE_WRITE_OUTCOMES: Final = frozenset({StoreOutcome.REFUSED, StoreOutcome.DISK_FULL})
"""Outcomes after which each write is retried separately. For example, a full etcd still accepts deletions."""


class _PendingWrite:
    """A batch waiting to be committed. ``response`` resolves once the sink has received its changes."""

    __slots__ = ("changes", "expect", "keys", "operation_count", "progress", "response", "size")

    def __init__(self, changes: Sequence[KeyChange], expect: Mapping[str, bytes | None]) -> None:
        self.changes = changes
        self.expect = expect
        self.keys = {change.key for change in changes} | expect.keys()
        self.size = sum(len(key) + len(value or b"") for key, value in (*changes, *expect.items()))
        self.operation_count = max(len(changes), len(expect))
        self.progress = WriteProgress()
        self.response: asyncio.Future[json_codec.TxnResponse] = asyncio.get_running_loop().create_future()

    @property
    def is_in_doubt(self) -> bool:
        """Whether the write was sent and etcd has not reported its outcome."""
        if not self.response.done():
            return self.progress.sent and not self.progress.committed
        error = self.response.exception()
        return isinstance(error, EtcdError) and error.outcome is StoreOutcome.UNCERTAIN


class EtcdCommitter:
    def __init__(self, client: EtcdClient, watcher: EtcdWatcher, *, prefix: bytes, timeout: float) -> None:
        self._client = client
        self._watcher = watcher
        self._prefix = prefix
        self._timeout = timeout
        self._waiting: deque[_PendingWrite] = deque()
        self._has_waiting = asyncio.Event()
        self._has_response = asyncio.Event()

    async def commit_batch(
        self, changes: Sequence[KeyChange], expect: Mapping[str, bytes | None], progress: WriteProgress
    ) -> None:
        """Commit a batch and wait until the sink has received it. The caller is responsible for the timeout.

        Args:
            progress: Updated to show how far the write got, even after an error or cancellation.

        Raises:
            Problem: 409 ``conflict`` or 413 ``too_large``.
            EtcdError: The write failed. It was not committed unless ``may_be_done`` is true.
        """
        first = self._queue_write(changes, expect)
        copies = [first]
        try:
            if any(expect.get(key, value) != value for key, value in changes):
                await asyncio.wait([first.response], timeout=self._timeout * RESEND_AFTER)
                if first.is_in_doubt:
                    copies.append(self._queue_write(changes, expect))
                    if await self._has_either_committed(copies):
                        return
            response = await first.response
        except EtcdError as error:
            if error.has_text("request is too large"):
                raise Problem(
                    "too_large", f"the write exceeds etcd's request size limit ({error})", field="changes"
                ) from error
            if error.outcome is StoreOutcome.DISK_FULL:
                error.may_be_done = await self._may_be_stored(changes)
            raise
        finally:
            progress.sent = any(copy.progress.sent for copy in copies)
            progress.committed = any(copy.progress.committed for copy in copies)
            for copy in copies:
                copy.response.cancel()
        if not response.succeeded:
            key = json_codec.find_conflicting_key(response, expect)
            raise Problem("conflict", f"{key} was modified concurrently; read it again and retry")

    def _queue_write(self, changes: Sequence[KeyChange], expect: Mapping[str, bytes | None]) -> _PendingWrite:
        write = _PendingWrite(changes, expect)
        self._waiting.append(write)
        self._has_waiting.set()
        return write

    async def _has_either_committed(self, copies: Sequence[_PendingWrite]) -> bool:
        """Wait until the sink has received one of two copies of a write, or until both have failed.

        A failed precondition does not prove a conflict, because the other copy may have caused it. The write
        has committed if the rejection shows its own values.

        Raises:
            EtcdError: Neither copy is known to have committed, but one of them may have.
        """
        write, doubt = copies[0], None
        for finished in asyncio.as_completed([copy.response for copy in copies]):
            try:
                response = await finished
            except EtcdError as error:
                if error.may_be_done or error.outcome is StoreOutcome.DISK_FULL:
                    doubt = doubt or error
                continue
            if response.succeeded:
                return True
            stored = json_codec.read_compared_values(response, write.expect)
            if all(stored.get(key, value) == value for key, value in write.changes):
                try:
                    await self._watcher.wait_until_current(member_timeout=self._client.timeout)
                except EtcdError as error:
                    doubt = error
                    break
                return True
        if doubt is not None:
            raise EtcdError(StoreOutcome.UNCERTAIN, str(doubt), may_be_done=True)
        return False

    async def _may_be_stored(self, changes: Sequence[KeyChange]) -> bool:
        """Return whether a batch that failed for lack of space may have been committed anyway.

        If the quota is reached after a write has been proposed, etcd applies the write and returns an error.
        """
        puts = [change for change in changes if change.value is not None]
        if not puts:
            return False
        smallest = min(puts, key=lambda change: len(change.value or b""))
        body = json_codec.encode_range_request(self._prefix + smallest.key.encode())
        try:
            found = await self._client.request_any_member(
                json_codec.RANGE_PATH, body, json_codec.decode_range_response
            )
        except EtcdError:
            return True
        return bool(found.kvs) and found.kvs[0].value == smallest.value

    async def send_waiting_writes(self) -> None:
        async with asyncio.TaskGroup() as sending:
            while True:
                await self._has_waiting.wait()
                if writes := self._take_compatible_writes():
                    self._has_response.clear()
                    sending.create_task(self._send_writes(writes), name="commit")
                    await wait_for_event(self._has_response, MAX_COMMIT_SPACING)

    def _take_compatible_writes(self) -> list[_PendingWrite]:
        taken: list[_PendingWrite] = []
        left: deque[_PendingWrite] = deque()
        keys: set[str] = set()
        size = operations = 0
        for write in self._waiting:
            if write.response.done():
                continue  # the caller timed out or was canceled
            most = max(operations, write.operation_count)
            fits = len(taken) + 1 + most <= MAX_CHANGES and size + write.size <= MAX_BATCH_BYTES
            if taken and not (fits and keys.isdisjoint(write.keys)):
                left.append(write)
            else:
                taken.append(write)
                size += write.size
                operations = most
            # Include the keys of deferred writes, so that a later write to the same key cannot overtake them.
            keys |= write.keys
        self._waiting = left
        if not left:
            self._has_waiting.clear()
        return taken

    async def _send_writes(self, writes: Sequence[_PendingWrite]) -> None:
        progress = WriteProgress()
        for write in writes:
            write.progress = progress
        try:
            # By this time the callers have given up too. Canceling makes the client mark the member as
            # failed.
            async with asyncio.timeout(self._timeout):
                responses = await self._commit_transaction(writes, progress)
        except TimeoutError:
            return
        except NoLeaderError:
            await asyncio.sleep(ELECTION_RETRY_DELAY)
            # Nothing was executed, so requeue the writes. A caller that times out while its write is queued
            # learns that nothing was written, and that write is not retried.
            self._waiting.extendleft(reversed(writes))
            self._has_waiting.set()
        except EtcdError as error:
            if len(writes) > 1 and error.outcome in _SINGLE_WRITE_OUTCOMES:
                await asyncio.gather(
                    *(self._send_writes([write]) for write in writes if not write.response.done())
                )
                return
            _fail_writes(writes, error)
        except Exception as error:
            # An unexpected error must not kill the task that sends all writes.
            log.exception("store_commit_failed")
            _fail_writes(writes, EtcdError(StoreOutcome.IO_ERROR, repr(error), may_be_done=progress.sent))
        else:
            for write, response in zip(writes, responses, strict=True):
                _resolve_write(write, response)
        finally:
            self._has_response.set()

    async def _commit_transaction(
        self, writes: Sequence[_PendingWrite], progress: WriteProgress
    ) -> list[json_codec.TxnResponse]:
        batches = [(write.changes, write.expect) for write in writes]
        response = await self._client.send_transaction(
            json_codec.encode_txn_request(batches, prefix=self._prefix), progress
        )
        self._has_response.set()
        responses = json_codec.split_txn_response(response, batches)
        results = list(zip(writes, responses, strict=True))
        for write, one in results:
            if not one.succeeded:
                # A rejected write changed nothing, so it does not have to wait for the sink.
                _resolve_write(write, one)
        changes = [change for write, one in results if one.has_changed_records for change in write.changes]
        if changes:
            self._watcher.apply_own_commit(response.header, changes)
            await self._watcher.wait_for_revision(response.header.revision)
        elif any(one.succeeded for one in responses):
            await self._watcher.wait_for_foreign_revision(response.header.revision)
        return responses


def _fail_writes(writes: Sequence[_PendingWrite], error: EtcdError) -> None:
    for write in writes:
        _resolve_write(write, error.copy_error())


def _resolve_write(write: _PendingWrite, result: json_codec.TxnResponse | EtcdError) -> None:
    if write.response.done():
        return
    if isinstance(result, EtcdError):
        write.response.set_exception(result)
    else:
        write.response.set_result(result)
