"""Computes line-based diffs in bounded time, even for adversarial input.

``difflib`` can take cubic time, so it cannot be run on whole configurations. Instead, lines that occur
exactly once on each side are matched first, as in patience diff. ``difflib`` then compares only the gaps
between those lines, and gaps that are too large are reported as replaced.
"""

import bisect
import difflib
import io
from collections import Counter
from collections.abc import Iterator
from typing import Final

from rollbook_common.configs.secret_masking import mask_change

CONTEXT_LINES: Final = 3
MAX_COMPARED_LINES: Final = 100
"""Maximum number of lines in a gap between two matched lines. A larger gap is reported as replaced."""
MAX_COMPARISONS: Final = 1_000_000
LINE_ENDS_NOTE: Final = "Note: the line endings change from {} to {}."
MASKED_NOTE: Final = b"# Note: secrets are masked. To show them or create a patch, use --reveal.\n"


def make_unified_diff(old: bytes, new: bytes, *, old_name: str, new_name: str) -> bytes:
    """Return a diff in the format of ``diff -u``, which is empty if the inputs are equal."""
    if old == new:
        return b""
    diff = bytearray(f"--- {old_name}\n+++ {new_name}\n".encode(errors="replace"))
    matcher = _LineMatcher(old, new)
    for hunk in matcher.get_grouped_opcodes(CONTEXT_LINES):
        (_, a_start, _, b_start, _), (_, _, a_end, _, b_end) = hunk[0], hunk[-1]
        diff += f"@@ -{_format_range(a_start, a_end)} +{_format_range(b_start, b_end)} @@\n".encode()
        for tag, a_start, a_end, b_start, b_end in hunk:
            _write_lines(diff, b" " if tag == "equal" else b"-", matcher.old[a_start:a_end])
            if tag != "equal":
                _write_lines(diff, b"+", matcher.new[b_start:b_end])
    return bytes(diff)


def make_config_diff(
    old: bytes, new: bytes, *, old_name: str, new_name: str, types: tuple[str, str], reveal: bool
) -> bytes:
    """Return a unified diff of two configurations in the formats ``types``, masked unless ``reveal`` is set.

    A diff that shows no secret is an ordinary patch. Otherwise, it starts with `MASKED_NOTE`, and its hunk
    headers are invalid on purpose, so that ``patch`` cannot write a mask into a configuration.
    """
    patch = make_unified_diff(old, new, old_name=old_name, new_name=new_name)
    if reveal or not patch:
        return patch
    masked = mask_change(old, new, *types)
    if masked == (old, new) or _mask_diff(patch, old, *masked) == _mask_diff(patch, old, old, new):
        return patch
    note = MASKED_NOTE
    old, new, ends = unify_line_ends(old, new)
    if ends:
        note += f"# {LINE_ENDS_NOTE.format(*ends)}\n".encode()
        patch = make_unified_diff(old, new, old_name=old_name, new_name=new_name)
        masked = mask_change(old, new, *types)
    return note + _mask_diff(patch, old, *masked)


def _mask_diff(patch: bytes, old: bytes, masked_old: bytes, masked_new: bytes) -> bytes:
    """Replace each line of a patch with its masked form, so that a changed secret remains a change."""
    real, before, after = (side.split(b"\n") for side in (old, masked_old, masked_new))
    lines = io.BytesIO(patch)
    diff, a, b = bytearray(lines.readline() + lines.readline()), 0, 0
    for line in lines:
        sign = line[:1]
        if sign == b"@":
            a, b = (abs(int(part.partition(b",")[0])) - 1 for part in line.split()[1:3])
            diff += line.replace(b"@@ -", b"@@ masked -")
        elif sign == b"\\":
            diff += line
        else:
            # An unchanged line can be part of a secret on only one side.
            shows_old = sign == b"-" or (sign == b" " and before[a].rstrip() != real[a].rstrip())
            diff += sign + (before[a] if shows_old else after[b]) + b"\n"
            a, b = a + (sign != b"+"), b + (sign != b"-")
    return bytes(diff)


def unify_line_ends(old: bytes, new: bytes) -> tuple[bytes, bytes, tuple[str, ...]]:
    """Convert both sides to LF if only one of them mostly uses CRLF, which would mark every line in a diff.

    Returns:
        The two sides, and the names of their line endings if they were converted.
    """
    names = tuple("CRLF" if 2 * side.count(b"\r\n") > side.count(b"\n") else "LF" for side in (old, new))
    if names[0] == names[1] or b"\n" not in old or b"\n" not in new:
        return old, new, ()
    return old.replace(b"\r\n", b"\n"), new.replace(b"\r\n", b"\n"), names


def match_lines(old: bytes, new: bytes) -> list[difflib.Match]:
    """Return the blocks of common lines. As in ``difflib``, an empty block marks the end of both sides."""
    return _LineMatcher(old, new).get_matching_blocks()


class _LineMatcher(difflib.SequenceMatcher[bytes]):
    """Supplies the matching blocks from which ``difflib`` forms hunks. Only LF ends a line."""

    def __init__(self, old: bytes, new: bytes) -> None:
        super().__init__(a=[], b=[])
        # Equal lines share one object, because a configuration can have a million lines.
        shared: dict[bytes, bytes] = {}
        self.old = [shared.setdefault(line, line) for line in io.BytesIO(old)]
        self.new = [shared.setdefault(line, line) for line in io.BytesIO(new)]

    def get_matching_blocks(self) -> list[difflib.Match]:
        blocks: list[difflib.Match] = []
        for a, b, size in _find_blocks(self.old, self.new):
            if blocks and (last := blocks[-1]).a + last.size == a and last.b + last.size == b:
                blocks[-1] = difflib.Match(last.a, last.b, last.size + size)
            elif size:
                blocks.append(difflib.Match(a, b, size))
        return [*blocks, difflib.Match(len(self.old), len(self.new), 0)]


def _write_lines(diff: bytearray, prefix: bytes, lines: list[bytes]) -> None:
    for line in lines:
        diff += prefix + line
    if not diff.endswith(b"\n"):
        diff += b"\n\\ No newline at end of file\n"


def _format_range(start: int, end: int) -> str:
    length = end - start
    # In a unified diff, an empty range is identified by the line that precedes it.
    return f"{start + 1 if length else start},{length}" if length != 1 else str(start + 1)


def _find_blocks(a: list[bytes], b: list[bytes]) -> Iterator[tuple[int, int, int]]:
    budget = MAX_COMPARISONS
    a_start = b_start = 0
    for a_end, b_end in _match_unique_lines(a, b):
        # Each gap starts with the unique line that ended the previous gap.
        a_gap, b_gap = a[a_start:a_end], b[b_start:b_end]
        head = _count_equal(a_gap, b_gap)
        tail = _count_equal(a_gap[head:][::-1], b_gap[head:][::-1])
        a_gap, b_gap = a_gap[head : len(a_gap) - tail], b_gap[head : len(b_gap) - tail]
        yield a_start, b_start, head
        if max(len(a_gap), len(b_gap)) <= MAX_COMPARED_LINES and 0 < len(a_gap) * len(b_gap) <= budget:
            budget -= len(a_gap) * len(b_gap)
            for block in difflib.SequenceMatcher(None, a_gap, b_gap, autojunk=False).get_matching_blocks():
                yield a_start + head + block.a, b_start + head + block.b, block.size
        yield a_end - tail, b_end - tail, tail
        a_start, b_start = a_end, b_end


def _count_equal(a: list[bytes], b: list[bytes]) -> int:
    """Return the number of lines before the first difference."""
    length = min(len(a), len(b))
    return next((n for n in range(length) if a[n] != b[n]), length)


def _match_unique_lines(a: list[bytes], b: list[bytes]) -> list[tuple[int, int]]:
    """Return index pairs for the longest common subsequence of unique lines, then ``(len(a), len(b))``."""
    in_a, in_b = _find_unique_lines(a), _find_unique_lines(b)
    # Use patience sorting to find the longest increasing subsequence of the positions in b.
    tops = [-1]
    previous = [-1] * len(b)
    for position in (in_b[line] for line in in_a if line in in_b):
        pile = bisect.bisect_left(tops, position)
        previous[position] = tops[pile - 1]
        tops[pile : pile + 1] = [position]
    matched, position = [(len(a), len(b))], tops[-1]
    while position >= 0:
        matched.append((in_a[b[position]], position))
        position = previous[position]
    return matched[::-1]


def _find_unique_lines(lines: list[bytes]) -> dict[bytes, int]:
    counts = Counter(lines)
    return {line: position for position, line in enumerate(lines) if counts[line] == 1}
