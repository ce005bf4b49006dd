"""Computes line-based diffs in bounded time and memory, even for adversarial input.

``difflib`` can take cubic time, so it cannot be run on whole configurations. Instead, lines that occur
exactly once on each side are matched first, as in patience diff. ``difflib`` then compares only the gaps
between those lines, and gaps that are too large are reported as replaced.

A configuration can have a million lines, so lines are represented by numbers in arrays rather than by
objects. They are processed in Python loops, because a single call to ``Counter`` or ``map`` would hold the
global interpreter lock for too long.
"""

from __future__ import annotations

import bisect
import difflib
import io
import itertools
from array import array
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

CONTEXT_LINES: Final = 3
MAX_COMPARED_LINES: Final = 100
"""Maximum number of lines in a gap between two matched lines. A larger gap is reported as replaced."""
MAX_COMPARISONS: Final = 1_000_000

_ABSENT: Final = -1
_REPEATED: Final = -2


def make_unified_diff(old: bytes, new: bytes, *, old_name: str, new_name: str) -> bytes:
    """Return a diff in the format of ``diff -u``, which is empty if the inputs are equal."""
    if old == new:
        return b""
    diff = bytearray(f"--- {old_name}\n+++ {new_name}\n".encode(errors="replace"))
    old_lines, new_lines = _Lines(old), _Lines(new)
    hunk = bytearray()
    hunk_a = hunk_b = a = b = 0
    for next_a, next_b, size in match_lines(old, new):
        if (next_a, next_b) != (a, b):
            if not hunk:
                context = min(CONTEXT_LINES, a)
                hunk_a, hunk_b = a - context, b - context
                hunk += old_lines.format(b" ", hunk_a, a)
            hunk += old_lines.format(b"-", a, next_a) + new_lines.format(b"+", b, next_b)
        a, b = next_a + size, next_b + size
        if not hunk:
            continue
        is_last = a == len(old_lines) and b == len(new_lines)
        if size <= 2 * CONTEXT_LINES and not is_last:
            hunk += old_lines.format(b" ", next_a, a)
            continue
        context = min(CONTEXT_LINES, size)
        old_range, new_range = (
            _format_range(hunk_a, next_a + context),
            _format_range(hunk_b, next_b + context),
        )
        diff += f"@@ -{old_range} +{new_range} @@\n".encode()
        diff += hunk + old_lines.format(b" ", next_a, next_a + context)
        hunk.clear()
    return bytes(diff)


def match_lines(old: bytes, new: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield each block of common lines as its first line in ``old``, its first line in ``new`` and its size.

    Adjacent blocks are merged. As in ``difflib``, the last block is empty and marks the end of both sides.
    """
    a, b = _number_lines(old, new)
    start_a = start_b = length = 0
    for next_a, next_b, size in _find_blocks(a, b):
        if (next_a, next_b) == (start_a + length, start_b + length):
            length += size
        elif size:
            if length:
                yield start_a, start_b, length
            start_a, start_b, length = next_a, next_b, size
    if length:
        yield start_a, start_b, length
    yield len(a), len(b), 0


class _Lines:
    """The lines of a text. Only LF ends a line."""

    def __init__(self, text: bytes) -> None:
        self._text = text
        self._offsets = array("I", [0])
        offset = 0
        for line in io.BytesIO(text):
            offset += len(line)
            self._offsets.append(offset)

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def format(self, prefix: bytes, start: int, end: int) -> bytes:
        if start == end:
            return b""
        lines = self._text[self._offsets[start] : self._offsets[end]]
        ending = b"\n" if lines.endswith(b"\n") else b"\n\\ No newline at end of file\n"
        return prefix + lines.removesuffix(b"\n").replace(b"\n", b"\n" + prefix) + ending


def _format_range(start: int, end: int) -> str:
    length = end - start
    # In a unified diff, an empty range is identified by the line that precedes it.
    return f"{start + 1 if length else start},{length}" if length != 1 else str(start + 1)


def _number_lines(old: bytes, new: bytes) -> tuple[Sequence[int], Sequence[int]]:
    """Replace each line with the position of its first occurrence in ``old``, or with `_ABSENT`."""
    numbers: dict[bytes, int] = {}
    a = array("i", (numbers.setdefault(line, n) for n, line in enumerate(io.BytesIO(old))))
    return a, array("i", (numbers.get(line, _ABSENT) for line in io.BytesIO(new)))


def _find_blocks(a: Sequence[int], b: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    budget = MAX_COMPARISONS
    a_start = b_start = 0
    for a_end, b_end in itertools.chain(_match_unique_lines(a, b), [(len(a), len(b))]):
        head = _count_equal(a, b, range(a_start, a_end), range(b_start, b_end))
        yield a_start, b_start, head
        a_rest, b_rest = range(a_start + head, a_end), range(b_start + head, b_end)
        tail = _count_equal(a, b, a_rest[::-1], b_rest[::-1])
        a_size, b_size = len(a_rest) - tail, len(b_rest) - tail
        if max(a_size, b_size) <= MAX_COMPARED_LINES and 0 < a_size * b_size <= budget:
            budget -= a_size * b_size
            a_gap, b_gap = a[a_rest.start : a_end - tail], b[b_rest.start : b_end - tail]
            if not set(a_gap).isdisjoint(b_gap):
                for block in difflib.SequenceMatcher(
                    None, a_gap, b_gap, autojunk=False
                ).get_matching_blocks():
                    yield a_rest.start + block.a, b_rest.start + block.b, block.size
        # The unique line that ends this gap is matched at the start of the next iteration.
        yield a_end - tail, b_end - tail, tail
        a_start, b_start = a_end, b_end


def _count_equal(a: Sequence[int], b: Sequence[int], in_a: Iterable[int], in_b: Iterable[int]) -> int:
    """Return how many lines at the given positions are equal before the first difference."""
    count = 0
    for i, j in zip(in_a, in_b, strict=False):
        if a[i] != b[j]:
            break
        count += 1
    return count


def _match_unique_lines(a: Sequence[int], b: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the positions of the longest sequence of unique lines that is in the same order on each side."""
    # For each line of a: its position in b if it is unique on both sides, or else a negative number.
    in_b = array("i", [_ABSENT]) * len(a)
    for position, number in enumerate(b):
        if number != _ABSENT:
            in_b[number] = position if in_b[number] == _ABSENT else _REPEATED
    for position, number in enumerate(a):
        if number != position:
            in_b[number] = _REPEATED
    # Use patience sorting to find the longest increasing subsequence of the positions in b.
    tops = array("i")
    previous = array("i", [_ABSENT]) * len(a)
    for position, b_position in enumerate(in_b):
        if b_position < 0:
            continue
        pile = bisect.bisect_left(tops, b_position)
        # A unique line's number is its position in a.
        previous[position] = b[tops[pile - 1]] if pile else _ABSENT
        if pile == len(tops):
            tops.append(b_position)
        else:
            tops[pile] = b_position
    matched = array("i")
    position = b[tops[-1]] if tops else _ABSENT
    while position != _ABSENT:
        matched.append(position)
        position = previous[position]
    return ((position, in_b[position]) for position in reversed(matched))
