"""Merges two people's edits of the same text, line by line."""

from __future__ import annotations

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

    Unlike in Git, edits of neighboring lines do not conflict, because those are usually separate settings.
    """
    # Append a newline, so that an unterminated last line is not joined to a line from the other side.
    base, draft, published = base + b"\n", draft + b"\n", published + b"\n"
    lines = io.BytesIO(base).readlines()
    edits = sorted(_list_edits(base, draft, is_draft=True) + _list_edits(base, published, is_draft=False))
    merged, position = bytearray(), 0
    for group, end in _group_overlapping(edits):
        start = group[0].start
        merged += b"".join(lines[position:start])
        ours = _apply(lines, start, end, [edit for edit in group if edit.is_draft])
        theirs = _apply(lines, start, end, [edit for edit in group if not edit.is_draft])
        if len(group) == 1 or ours == theirs:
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


def _group_overlapping(edits: list[_Edit]) -> list[tuple[list[_Edit], int]]:
    """Group sorted edits that overlap or insert at the same place. Return each group with its end line."""
    groups: list[tuple[list[_Edit], int]] = []
    for edit in edits:
        group, end = groups[-1] if groups else ([], -1)
        if edit.start < end or (group and group[-1].start == edit.end):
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
