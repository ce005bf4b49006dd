"""Merges two people's edits of the same text, line by line."""

import io
from typing import Final, NamedTuple

from rollbook_common.configs.text_diff import match_lines

CONFLICT_START: Final = b"<<<<<<< draft"
CONFLICT_END: Final = b">>>>>>> published"


class _Edit(NamedTuple):
    """Replaces the lines of the base from ``start`` up to ``end``."""

    start: int
    end: int
    text: bytes
    is_draft: bool


def merge_texts(base: bytes, draft: bytes, published: bytes) -> bytes:
    """Return the merged text. Where the edits conflict, it contains both sides between markers.

    As in Git, edits conflict if they touch. A line that is added next to a deleted block, for example, may
    have belonged to that block.
    """
    # Append a newline, so that an unterminated last line is not joined to a line from the other side.
    base, draft, published = base + b"\n", draft + b"\n", published + b"\n"
    lines = io.BytesIO(base).readlines()
    edits = sorted(
        _widen(_list_edits(base, draft, is_draft=True), lines)
        + _widen(_list_edits(base, published, is_draft=False), lines)
    )
    merged, position = bytearray(), 0
    for group, end in _group_overlapping(edits):
        start = group[0].start
        merged += b"".join(lines[position:start])
        ours = _apply(lines, start, end, [edit for edit in group if edit.is_draft])
        theirs = _apply(lines, start, end, [edit for edit in group if not edit.is_draft])
        if len({edit.is_draft for edit in group}) == 1 or ours == theirs:
            merged += ours if group[0].is_draft else theirs
        else:
            merged += b"%b\n%b=======\n%b%b\n" % (CONFLICT_START, ours, theirs, CONFLICT_END)
        position = end
    return bytes(merged + b"".join(lines[position:]))[:-1]


def _list_edits(base: bytes, changed: bytes, *, is_draft: bool) -> list[_Edit]:
    lines = io.BytesIO(changed).readlines()
    edits, old_start, new_start = [], 0, 0
    for old, new, size in match_lines(base, changed):
        if (old_start, new_start) != (old, new):
            edits.append(_Edit(old_start, old, b"".join(lines[new_start:new]), is_draft))
        old_start, new_start = old + size, new + size
    return edits


def _widen(edits: list[_Edit], lines: list[bytes]) -> list[_Edit]:
    """Extend each insertion or deletion over all the positions at which it could have been made.

    If two list items end with the same lines, a diff cannot tell which copy of those lines was deleted.
    """
    widened: list[_Edit] = []
    for number, edit in enumerate(edits):
        start, end = edit.start, edit.end
        block = io.BytesIO(edit.text).readlines() if start == end else [] if edit.text else lines[start:end]
        first = widened[-1].end if widened else 0
        last = edits[number + 1].start if number + 1 < len(edits) else len(lines)
        while block and start > first and lines[start - 1] == block[(start - 1 - edit.start) % len(block)]:
            start -= 1
        while block and end < last and lines[end] == block[(end - edit.end) % len(block)]:
            end += 1
        text = b"".join([*lines[start : edit.start], edit.text, *lines[edit.end : end]])
        widened.append(_Edit(start, end, text, edit.is_draft))
    return widened


def _group_overlapping(edits: list[_Edit]) -> list[tuple[list[_Edit], int]]:
    """Group sorted edits that overlap or touch. Return each group with its end line."""
    groups: list[tuple[list[_Edit], int]] = []
    for edit in edits:
        group, end = groups[-1] if groups else ([], -1)
        if edit.start <= end:
            group.append(edit)
            groups[-1] = group, max(end, edit.end)
        else:
            groups.append(([edit], edit.end))
    return groups


def _apply(lines: list[bytes], start: int, end: int, edits: list[_Edit]) -> bytes:
    parts: list[bytes] = []
    for edit in edits:
        parts += [*lines[start : edit.start], edit.text]
        start = edit.end
    return b"".join(parts + lines[start:end])
