"""Converts configuration content for display in the viewer and in diffs, and for editing in forms.

Browsers normalize the line endings in a text area. To keep an edit from changing every line, the original
line endings and byte order mark are restored when the form is submitted.
"""

import io
import itertools
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from markupsafe import Markup, escape

from rollbook_common.configs.secret_masking import mask_change, mask_secrets
from rollbook_common.configs.text_diff import make_unified_diff, match_lines, unify_line_ends
from rollbook_registry.console.text.highlighting import highlight_lines
from rollbook_registry.console.text.line_changes import Span, count_equal, find_changes, mark_spans
from rollbook_registry.console.text.translation import format_quantity, gettext

MAX_DIFF_LINES: Final = 5000
MAX_DIFF_CHARACTERS: Final = 300_000
"""Bounds the size of a page. In the worst case, an escaped character takes 20 bytes while it is rendered."""
MAX_LINE_CHARACTERS: Final = 10_000
MAX_NUMBERED_LINES: Final = 10_000

_BOM: Final = "\ufeff".encode()
_CRLF_MARK: Final = b"\xff"
"""Stands for CRLF where each line ending must be a single byte. This byte never occurs in UTF-8."""
_NOT_LINE_ENDS: Final = bytes(set(range(256)) - set(b"\r\n" + _CRLF_MARK))
_CONTEXT_CHARACTERS: Final = 40
_DIFF_HEADER_LINES: Final = 2
_TONES: Final = {"+": "added", "-": "removed", "@": "range"}


class DiffLine(NamedTuple):
    """A line of a diff. ``tone`` is ``added``, ``removed``, ``range``, or empty for a context line.

    Attributes:
        old: The line's number on the old side, or 0 if it is not on that side. ``new`` is its counterpart.
        html: ``text`` with syntax highlighting and marks for its changed parts, if it has either.
        secret: ``masked`` or ``revealed`` if the line contains a secret.
    """

    tone: str
    text: str
    old: int = 0
    new: int = 0
    html: str = ""
    secret: str = ""

    def __repr__(self) -> str:
        return f"DiffLine({self.tone!r})"  # the content may contain secrets


class Listing(NamedTuple):
    """Content as the viewer shows it. ``lines`` is ``None`` if there is too much to number the lines."""

    content: bytes
    lines: list[Markup] | None
    secret: str

    def __repr__(self) -> str:
        return "Listing()"  # the content may contain secrets


def make_listing(content: bytes, config_type: str, *, reveal: bool) -> Listing:
    masked = mask_secrets(content, config_type)
    shown, lines = content if reveal else masked, None
    if len(shown) <= MAX_DIFF_CHARACTERS and shown.count(b"\n") <= MAX_NUMBERED_LINES:
        lines = highlight_lines(shown, config_type) or [escape(line.decode()) for line in io.BytesIO(shown)]
    return Listing(shown, lines, "" if masked == content else "revealed" if reveal else "masked")


def compare_texts(
    old: bytes, new: bytes, config_type: str = "text", *, old_type: str = "", reveal: bool = False
) -> list[DiffLine]:
    """Return the lines of a unified diff, making carriage returns and byte order marks visible.

    The real content is compared, and secrets are masked afterward, so that a changed secret is still shown as
    a change. Long lines and long diffs are shortened, with a note that says how much is missing.
    """
    old, new, ends = unify_line_ends(old, new)
    diff = make_unified_diff(old, new, old_name="old", new_name="new")
    lines = list(_number_diff_lines(diff))
    old_type = old_type or config_type
    label = b" " + gettext("(new value)").encode()
    masked_old, masked_new = mask_change(old, new, old_type, config_type, label)
    before = _show_side(old, masked_old, old_type, {line.old for line in lines}, reveal=reveal)
    after = _show_side(new, masked_new, config_type, {line.new for line in lines}, reveal=reveal)
    for n, line in enumerate(lines):
        # An unchanged line can be part of a secret on only one side.
        if sides := [side for side in (before.get(line.old), after.get(line.new)) if side is not None]:
            text, html, secret = max(sides, key=lambda side: side[2])
            lines[n] = line._replace(
                text=line.text[0] + text, html=html and line.text[0] + html, secret=secret
            )
    shown, size = [], 0
    for line in _show_changes(lines):
        text = _show_hidden_characters(line.text)
        size += len(text)
        if size > MAX_DIFF_CHARACTERS:
            break
        shown.append(line._replace(text=text, html=_show_hidden_characters(line.html)))
    if (hidden := diff.count(b"\n") - _DIFF_HEADER_LINES - len(shown)) > 0:
        shown.append(DiffLine("range", gettext("Diff truncated. Lines not shown: %(hidden)s", hidden=hidden)))
    if ends:
        note = gettext("All line endings change from %(old)s to %(new)s.", old=ends[0], new=ends[1])
        shown.insert(0, DiffLine("range", note))
    return shown


def _number_diff_lines(diff: bytes) -> Iterator[DiffLine]:
    old = new = 0
    for line in itertools.islice(io.BytesIO(diff), _DIFF_HEADER_LINES, _DIFF_HEADER_LINES + MAX_DIFF_LINES):
        text = line[:-1].decode()
        if text[0] == "@":
            old, new = (abs(int(part.partition(",")[0])) for part in text.split()[1:3])
        in_old, in_new = text[0] in " -", text[0] in " +"
        yield DiffLine(_TONES.get(text[0], ""), text, old * in_old, new * in_new)
        old, new = old + in_old, new + in_new


def _show_side(
    content: bytes, masked: bytes, config_type: str, numbers: set[int], *, reveal: bool
) -> dict[int, tuple[str, str, str]]:
    """Return the text, the HTML, and the state of any secret for each of the given lines."""
    html = highlight_lines(content if reveal else masked, config_type) or []
    shown = {}
    lines = itertools.zip_longest(io.BytesIO(content), io.BytesIO(masked), fillvalue=b"")
    for n, (real, hidden) in enumerate(itertools.islice(lines, max(numbers, default=0)), 1):
        if n in numbers:
            shown[n] = (
                (real if reveal else hidden).removesuffix(b"\n").decode(),
                html[n - 1].removesuffix("\n") if n <= len(html) else "",
                "" if real == hidden else "revealed" if reveal else "masked",
            )
    return shown


def _show_hidden_characters(text: str) -> str:
    """Replace invisible characters. The result is `Markup` if the text is."""
    return text.replace("\r", "\N{SYMBOL FOR CARRIAGE RETURN}").replace(
        "\ufeff", gettext("[byte order mark]")
    )


def _pair_lines(lines: list[DiffLine]) -> Iterator[tuple[int, int]]:
    """Yield the index of each removed line and of the added line that replaces it."""
    removed: deque[int] = deque()
    for n, line in enumerate(lines):
        if line.tone == "removed":
            removed.append(n)
        elif line.tone == "added" and removed:
            yield removed.popleft(), n
        elif line.text[0] != "\\":
            removed.clear()


def _show_changes(lines: list[DiffLine]) -> Iterator[DiffLine]:
    """Mark the changes within lines, and cut each long line down to the part where it starts to differ.

    The lines must already be masked, so that the position of a mark reveals nothing about a secret.
    """
    changes: dict[int, tuple[int, list[Span]]] = {}
    for old, new in _pair_lines(lines):
        before, after = lines[old].text[1:], lines[new].text[1:]
        skipped = max(0, count_equal(before, after) - _CONTEXT_CHARACTERS)
        removed, added = find_changes(before, after)
        changes[old], changes[new] = (skipped, removed), (skipped, added)
    for n, line in enumerate(lines):
        skipped, spans = changes.get(n, (0, []))
        text, shift = line.text, 1
        if len(text) > MAX_LINE_CHARACTERS:
            end = skipped + MAX_LINE_CHARACTERS
            head = text[0] + _describe_omission(skipped)
            text = head + text[1 + skipped : 1 + end] + _describe_omission(len(text) - 1 - end)
            spans, shift = (
                [(start, min(stop, end)) for start, stop in spans if start < end],
                len(head) - skipped,
            )
        spans = [(start + shift, stop + shift) for start, stop in spans]
        yield line._replace(text=text, html=mark_spans(line.html or text, spans) if spans else line.html)


def _describe_omission(count: int) -> str:
    return (
        gettext("[%(characters)s not shown]", characters=format_quantity(count, "character"))
        if count > 0
        else ""
    )


def describe_hidden_characters(content: bytes) -> list[str]:
    """Return notes about line endings and byte order marks, which are invisible on the page."""
    ends = _list_line_ends(content)
    notes = []
    if _are_mixed(ends):
        notes.append(gettext("mixed line endings"))
    elif _CRLF_MARK in ends:
        notes.append(gettext("CRLF line endings"))
    if content.startswith(_BOM):
        notes.append(gettext("starts with a byte order mark"))
    if not content.endswith((b"\n", b"\r")):
        notes.append(gettext("no newline at end of file"))
    return notes


def can_be_typed(content: bytes) -> bool:
    """Return whether the content can be edited in a form. Browsers replace NUL characters."""
    return b"\0" not in content


def make_form_text(content: bytes) -> str:
    """Prepare content for a text area by normalizing line endings and removing any byte order mark."""
    return _normalize_line_ends(content.removeprefix(_BOM)).decode()


def read_form_text(typed: str, original: bytes) -> bytes:
    """Return the edited content with the original's line endings and byte order mark restored."""
    bom = _BOM if original.startswith(_BOM) else b""
    text = _normalize_line_ends(typed.encode().removeprefix(bom))
    old_ends = _list_line_ends(original)
    usual_end = max(b"\n" + _CRLF_MARK + b"\r", key=lambda end: (old_ends.count(end), -old_ends.find(end)))
    if not _are_mixed(old_ends):
        return bom + text.replace(b"\n", bytes([usual_end]).replace(_CRLF_MARK, b"\r\n"))
    ends = bytearray([usual_end]) * text.count(b"\n")
    old_start = new_start = 0
    for old, new, size in match_lines(_normalize_line_ends(original.removeprefix(bom)), text):
        # Restore the endings of modified lines (first range) as well as unchanged lines (second range).
        for first, at, count in (
            (old_start, new_start, min(old - old_start, new - new_start)),
            (old, new, size),
        ):
            kept = old_ends[first : first + count][: max(0, len(ends) - at)]
            ends[at : at + len(kept)] = kept
        old_start, new_start = old + size, new + size
    restored, position = bytearray(text), -1
    for end in ends:
        position = text.index(b"\n", position + 1)
        restored[position] = end
    return bom + restored.replace(_CRLF_MARK, b"\r\n")


def _normalize_line_ends(content: bytes) -> bytes:
    return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def _list_line_ends(content: bytes) -> bytes:
    """Return one byte for each line ending: LF, CR, or `_CRLF_MARK`."""
    return content.replace(b"\r\n", _CRLF_MARK).translate(None, _NOT_LINE_ENDS)


def _are_mixed(ends: bytes) -> bool:
    return bool(ends.strip(ends[:1]))
