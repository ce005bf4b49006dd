"""Finds and marks the parts of a line that differ from the line that it replaces, in linear time."""

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from markupsafe import Markup, escape

type Span = tuple[int, int]

MAX_MARKS: Final = 20
"""A line with more changes than this has a single mark, from the first change to the last."""

_MAX_SPLIT_CHARACTERS: Final = 10_000
_WORD: Final = re.compile(r"\w+|\W")
_TAG: Final = re.compile(r"(<[^>]*>)")


def count_equal(old: Iterable[str], new: Iterable[str]) -> int:
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], zip(old, new, strict=False)))


def find_changes(old: str, new: str) -> tuple[list[Span], list[Span]]:
    """Return the changed parts of each line. Lines that have little in common have none."""
    changes = [_trim(old, new, 0, 0)]
    (start, old_end), (_, new_end) = changes[0]
    if max(old_end, new_end) - start <= _MAX_SPLIT_CHARACTERS:
        # If words were replaced but none were added or removed, the unchanged words stay unmarked.
        before, after = list(_WORD.finditer(old, start, old_end)), list(_WORD.finditer(new, start, new_end))
        pairs = [(a, b) for a, b in zip(before, after, strict=False) if a[0] != b[0]]
        if len(before) == len(after) and len(pairs) <= MAX_MARKS:
            changes = [_trim(a[0], b[0], a.start(), b.start()) for a, b in pairs]
    removed = [span for span, _ in changes if span[0] < span[1]]
    added = [span for _, span in changes if span[0] < span[1]]
    unchanged = len(old.lstrip()) - sum(end - start for start, end in removed)
    if old.strip() != new.strip() and 4 * unchanged < min(len(old.lstrip()), len(new.lstrip())):
        return [], []
    return removed, added


def mark_values(old: str | None, new: str | None) -> Sequence[str | None]:
    """Mark the parts in which two values differ."""
    return (
        list(map(mark_spans, (old, new), find_changes(old, new), strict=True)) if old and new else (old, new)
    )


def _trim(old: str, new: str, old_at: int, new_at: int) -> tuple[Span, Span]:
    """Return the spans that remain without the common prefix and suffix, given where the texts start."""
    prefix = count_equal(old, new)
    suffix = count_equal(reversed(old[prefix:]), reversed(new[prefix:]))
    return (old_at + prefix, old_at + len(old) - suffix), (new_at + prefix, new_at + len(new) - suffix)


def mark_spans(html: str, spans: Sequence[Span]) -> Markup:
    """Wrap ordered spans of the visible text in ``<mark>``. A plain string is escaped, unlike `Markup`."""
    parts, position = [], 0
    for n, piece in enumerate(_TAG.split(str(escape(html)))):
        if n % 2:
            parts.append(piece)
        else:
            text = Markup(piece).unescape()  # noqa: S704  # escaped again below
            parts += _mark_text(text, [(start - position, end - position) for start, end in spans])
            position += len(text)
    return Markup("".join(parts))  # noqa: S704  # escaped above


def _mark_text(text: str, spans: Iterable[Span]) -> Iterator[str]:
    position = 0
    for start, end in spans:
        if end > 0 and start < len(text):
            yield f"{escape(text[position : max(0, start)])}<mark>{escape(text[max(0, start) : end])}</mark>"
            position = end
    yield escape(text[position:])
