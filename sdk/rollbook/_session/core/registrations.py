"""The entries that a client publishes, and the requests that register and deregister them in batches."""

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from rollbook import events, protocol
from rollbook._session.core.outbox import Outbox, PendingDeregister, PendingRegister, PendingRequest
from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.instances import check_entry_ref
from rollbook.model.limits import MAX_ENTRIES_PER_FRAME

REGISTER_BATCH_SIZE: Final = 500
"""Maximum entries per ``register`` message, so that one message cannot stall the registry's event loop."""

_REGISTER_BATCH_CHARACTERS: Final = 256 * 1024
"""Metadata size at which a ``register`` batch is split, to stay within the registry's frame limits."""

MAX_REMEMBERED_REMOVALS: Final = 4096
"""Number of recent removals that the client repeats whenever it attaches its lease."""


class Registrations:
    """Tracks which entries the registry has confirmed, and queues the changes that it has not received.

    Changes stay queued until :meth:`send_changes`, because the registry accepts them only after the lease is
    attached.
    """

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self.entries: dict[EntryRef, Entry] = {}
        self._confirmed: set[EntryRef] = set()
        self._rejections: dict[EntryRef, Problem] = {}
        self._down_refs: set[EntryRef] = set()
        self._to_register: dict[EntryRef, None] = {}
        self._register_singly: set[EntryRef] = set()
        # Maps each entry with a registration in flight to the ID of its latest request.
        self._registering: dict[EntryRef, int] = {}
        self.to_deregister: dict[EntryRef, None] = {}
        # Maps each entry that is being removed to the ID of its latest request, or to 0 if none was sent.
        self.deregistering: dict[EntryRef, int] = {}
        self._recent_removals: OrderedDict[EntryRef, None] = OrderedDict()

    @property
    def has_unsent_changes(self) -> bool:
        return bool(self._to_register or self.to_deregister)

    def put(self, entries: Iterable[Entry]) -> None:
        """Register or update entries. Their ``alive`` values override :meth:`set_down`."""
        for entry in entries:
            ref = entry.ref
            self.entries[ref] = entry
            if entry.alive is True:
                self._down_refs.discard(ref)
            else:
                self._down_refs.add(ref)
            if ref in self.to_deregister:
                del self.to_deregister[ref], self.deregistering[ref]
            self._confirmed.discard(ref)
            self._rejections.pop(ref, None)
            self._recent_removals.pop(ref, None)
            self._to_register[ref] = None

    def remove(self, refs: Iterable[EntryRef]) -> None:
        for given_ref in refs:
            entry = self.entries.pop(given_ref, None)
            if entry is not None:
                # Use the stored reference. The caller's may compare equal and still be invalid on the wire,
                # for example if its port is 80.0 instead of 80.
                ref = entry.ref
                self._to_register.pop(ref, None)
                self._confirmed.discard(ref)
                self._rejections.pop(ref, None)
                self._down_refs.discard(ref)
                self.to_deregister[ref] = None
                self.deregistering[ref] = 0

    def clear(self) -> None:
        """Forget all entries without deregistering them, because releasing the lease removes them."""
        self.entries.clear()
        self._to_register.clear()
        for ref in self.to_deregister:
            del self.deregistering[ref]
        self.to_deregister.clear()
        self._confirmed.clear()
        self._rejections.clear()
        self._down_refs.clear()

    def is_confirmed(self, ref: EntryRef) -> bool:
        """Return whether the registry has accepted the latest version of the entry."""
        return ref in self._confirmed

    def get_rejection(self, ref: EntryRef) -> Problem | None:
        return self._rejections.get(ref)

    def set_down(self, down: Iterable[EntryRef]) -> bool:
        """Replace the set of unhealthy entries, and return whether it has changed."""
        # Use the stored references, for the reason given in `remove`.
        down_refs = {self.entries[ref].ref for ref in down if ref in self.entries}
        if down_refs == self._down_refs:
            return False
        # Update the entries too, so that the next registration reports the same health.
        for ref in down_refs ^ self._down_refs:
            self.entries[ref] = msgspec.structs.replace(self.entries[ref], alive=ref not in down_refs)
        self._down_refs = down_refs
        return True

    def list_down(self) -> list[EntryRef]:
        """Return the unhealthy entries that a heartbeat must report."""
        # Omit invalid references, which would cause the whole heartbeat to be rejected. Include entries that
        # were rejected for other reasons, because the registry may still hold an older version of them.
        down = [ref for ref in self._down_refs if not _is_unnameable(self._rejections.get(ref))]
        return sorted(down, key=repr)

    def send_changes(self) -> None:
        """Send the queued changes, with registrations ahead of removals."""
        singly = [r for r in self._to_register if r in self._register_singly]
        together = [r for r in self._to_register if r not in self._register_singly]
        self._to_register.clear()
        self._register_singly.clear()
        chunks: list[tuple[EntryRef, ...]] = [(r,) for r in singly]
        chunks += self._split_into_batches(together)
        for refs in chunks:
            id_ = self._outbox.add_request(PendingRegister(refs))
            self._registering.update(dict.fromkeys(refs, id_))
            self._outbox.frames.append(protocol.Register(id=id_, entries=[self.entries[ref] for ref in refs]))
        if self.to_deregister:
            batch = tuple(self.to_deregister)[:MAX_ENTRIES_PER_FRAME]
            for ref in batch:
                del self.to_deregister[ref]
            self._request_deregister(batch)

    def repeat_removals(self) -> None:
        """Send the recent removals again, in case the lease was resumed from a copy that lacks them.

        A replica can fail after it has confirmed a removal but before its peers have received it. Heartbeats
        would then keep the removed entry alive.
        """
        if not self._recent_removals:
            return
        # An address that was removed may have been registered again with a different spelling.
        registered = set(_iter_canonical_refs(self.entries))
        if refs := [ref for ref in _iter_canonical_refs(self._recent_removals) if ref not in registered]:
            # These removals have already been reported, so the response is ignored.
            id_ = self._outbox.add_request(PendingDeregister(()))
            self._outbox.frames.append(protocol.Deregister(id=id_, entries=refs))

    def on_attached(self) -> None:
        # Register all entries again. This is cheap, and works no matter which earlier requests arrived.
        self._confirmed.clear()
        self._rejections.clear()
        self._to_register = dict.fromkeys(self.entries)

    def on_disconnected(self, unanswered: Iterable[PendingRequest]) -> None:
        """Queue the changes that were in flight for the next connection."""
        self._registering.clear()
        for request in unanswered:
            match request:
                case PendingRegister(refs):
                    self._to_register.update({r: None for r in refs if r in self.entries})
                case PendingDeregister(refs):
                    self.to_deregister.update({r: None for r in refs if r not in self.entries})
        self.deregistering = dict.fromkeys(self.to_deregister, 0)

    def on_register_done(self, refs: tuple[EntryRef, ...], id_: int) -> None:
        # An entry that has been updated since is confirmed by the response to its latest request.
        answered = _pop_answered_refs(self._registering, refs, id_)
        accepted = tuple(r for r in answered if r in self.entries)
        self._confirmed.update(accepted)
        self._outbox.events.append(events.Confirmed(accepted))

    def on_deregister_done(self, refs: tuple[EntryRef, ...], id_: int) -> None:
        _pop_answered_refs(self.deregistering, refs, id_)
        self._recent_removals.update((ref, None) for ref in refs if ref not in self.entries)
        while len(self._recent_removals) > MAX_REMEMBERED_REMOVALS:
            self._recent_removals.popitem(last=False)
        self._report_deregistered(refs)

    def on_register_refused(self, refs: tuple[EntryRef, ...], id_: int, problem: Problem) -> None:
        _pop_answered_refs(self._registering, refs, id_)
        if len(refs) == 1:
            (ref,) = refs
            # Ignore the rejection if a newer version of the entry is queued or in flight.
            if ref in self.entries and ref not in self._to_register and ref not in self._registering:
                self._rejections[ref] = problem
                self._outbox.events.append(events.Rejected(ref, problem))
        else:
            # One bad entry fails the whole batch, so resend the entries individually.
            again = [r for r in refs if r in self.entries]
            self._register_singly.update(again)
            self._to_register.update(dict.fromkeys(again))

    def on_deregister_refused(self, refs: tuple[EntryRef, ...], id_: int) -> None:
        _pop_answered_refs(self.deregistering, refs, id_)
        if len(refs) == 1:
            # An entry with an invalid reference cannot have been registered.
            self._report_deregistered(refs)
        else:
            # One bad reference fails the whole batch, so resend the references individually. Skip any entry
            # that has been put again since.
            for ref in refs:
                if ref not in self.entries:
                    self._request_deregister((ref,))

    def _split_into_batches(self, refs: Iterable[EntryRef]) -> Iterator[tuple[EntryRef, ...]]:
        batch: list[EntryRef] = []
        size = 0
        for ref in refs:
            batch.append(ref)
            size += sum(len(key) + len(value) + 1 for key, value in self.entries[ref].metadata.items())
            if len(batch) == REGISTER_BATCH_SIZE or size > _REGISTER_BATCH_CHARACTERS:
                yield tuple(batch)
                batch, size = [], 0
        if batch:
            yield tuple(batch)

    def _request_deregister(self, refs: tuple[EntryRef, ...]) -> None:
        id_ = self._outbox.add_request(PendingDeregister(refs))
        self.deregistering.update(dict.fromkeys(refs, id_))
        self._outbox.frames.append(protocol.Deregister(id=id_, entries=list(refs)))

    def _report_deregistered(self, refs: tuple[EntryRef, ...]) -> None:
        """Emit ``Withdrawn`` for the entries that have not been put or removed again since the request."""
        gone = tuple(r for r in refs if r not in self.entries and r not in self.deregistering)
        self._outbox.events.append(events.Withdrawn(gone))


def _pop_answered_refs(latest_ids: dict[EntryRef, int], refs: Iterable[EntryRef], id_: int) -> list[EntryRef]:
    """Remove and return the references whose latest request has the given ID."""
    answered = [ref for ref in refs if latest_ids.get(ref) == id_]
    for ref in answered:
        del latest_ids[ref]
    return answered


def _iter_canonical_refs(refs: Iterable[EntryRef]) -> Iterator[EntryRef]:
    """Yield the references as the registry stores them, skipping those that it would reject."""
    for ref in refs:
        with contextlib.suppress(Problem):
            yield check_entry_ref(ref)


def _is_unnameable(problem: Problem | None) -> bool:
    """Return whether an entry was rejected for its address, which makes its reference invalid too."""
    return problem is not None and problem.field.rpartition(".")[2] in {"ip", "port"}
