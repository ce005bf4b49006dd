"""A timer wheel with one slot per tick, so that the cost of a tick depends only on the keys that are due.

Heartbeats never touch the wheel. Instead, the caller schedules a key's new deadline when its old one fires.
See Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (1987). This implementation stores the slots
in a dictionary instead of a hierarchy of wheels.
"""

import math

from rollbook_registry.naming.containers.staggered_index import make_staggered_index


class TimerWheel[K]:
    """Reports each key up to ``tick`` seconds after its deadline, but never early."""

    def __init__(self, now: float, *, tick: float) -> None:
        self._tick = tick
        self._slots: dict[int, dict[K, None]] = {}
        self._slot_of: dict[K, int] = make_staggered_index(3)
        self._padding = len(self._slot_of)
        self._next = math.floor(now / tick)
        self._latest_slot = self._next

    def __len__(self) -> int:
        return len(self._slot_of) - self._padding

    def schedule_key(self, key: K, at: float) -> None:
        """Schedule a key, unless it already has an earlier deadline."""
        slot = max(math.ceil(at / self._tick), self._next)
        # Reuse the previous int object, so that keys in the same slot share it.
        if slot == self._latest_slot:
            slot = self._latest_slot
        self._latest_slot = slot
        known = self._slot_of.get(key)
        if known is not None:
            if slot >= known:
                return
            self.cancel_key(key)
        self._slot_of[key] = slot
        others = self._slots.get(slot)
        if others is None:
            others = self._slots[slot] = {}
        others[key] = None

    def pop_due_keys(self, now: float) -> list[K]:
        due: list[K] = []
        last = math.floor(now / self._tick)
        if last - self._next > len(self._slots):
            # After a long pause, scanning the occupied slots is cheaper than visiting every missed tick.
            slots = sorted(slot for slot in self._slots if slot <= last)
        else:
            slots = [slot for slot in range(self._next, last + 1) if slot in self._slots]
        for slot in slots:
            for key in self._slots.pop(slot):
                del self._slot_of[key]
                due.append(key)
        self._next = max(self._next, last + 1)
        return due

    def cancel_key(self, key: K) -> None:
        slot = self._slot_of.pop(key, None)
        if slot is not None:
            # Delete empty slots, which would otherwise accumulate when an instance's health flaps.
            keys = self._slots[slot]
            del keys[key]
            if not keys:
                del self._slots[slot]
