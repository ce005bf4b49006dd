"""Describes form fields and converts submitted strings to the values that the API expects.

Only the syntax of a value is checked here. Ranges and other rules are left to the API.
"""

import contextlib
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.limits import (
    CONTENT_LIMIT,
    MAX_BODY_BYTES,
    MAX_CONFIG_BYTES,
    MAX_DESCRIPTION_LENGTH,
    METADATA_LIMIT,
    request_too_large,
)
from rollbook.phrases import Phrase
from rollbook_registry.api.percent_encoding import decode_form_value
from rollbook_registry.api.serving.middleware import read_limited_body
from rollbook_registry.console.framework.api_calls import PASSWORD_PLACEHOLDER
from rollbook_registry.console.framework.page_types import FIELDS_KEY

FORM_CONTENT_TYPE: Final = "application/x-www-form-urlencoded"

MAX_FIELDS: Final = 200

MAX_DETAIL_BYTES: Final = 128 * 1024
"""Maximum size of all other fields in a form that carries configuration content."""
_TEXT_LIMIT: Final = f"a description must be at most {MAX_DESCRIPTION_LENGTH} characters"
MAX_CONTENT_FORM_BYTES: Final = 6 * MAX_CONFIG_BYTES + MAX_DETAIL_BYTES
"""Leaves room for the largest configuration, because a browser sends each line feed as ``%0D%0A``."""

_AMBIGUOUS_NUMBER: Final = re.compile(r"(?!0,)[^,]+,\d{3}")
"""Matches ``1,000``, whose comma could separate thousands or decimals, but not ``1,5`` or ``0,125``."""

_PAIR: Final = re.compile(r'("(?:[^"\\]|\\.)*"\s*|[^=]+)=(.*)')


@dataclass(frozen=True, kw_only=True)
class FormField:
    """A form field. Its name matches the API field, so that API errors can be shown next to it.

    Attributes:
        value: The current value as a user would type it, or ``yes`` for a selected checkbox.
        kind: The type of input. ``lines`` is a text area and ``flag`` is a checkbox. ``rows`` is a
            table whose inputs are named ``NAME.ROW.COLUMN``.
        choices: The allowed values of a ``choice`` field, or suggestions for a ``text`` field.
        placeholder: An example value. It must be valid, because the ``curl`` preview may use it.
        heading: The title of the section that starts with this field.
        columns: The inputs in each row of a ``rows`` field, with the values for a new row.
        rows: The current values of a ``rows`` field, in the order of its columns.
    """

    name: str
    label: str
    value: str = ""
    kind: Literal["text", "number", "password", "lines", "choice", "flag", "hidden", "rows"] = "text"
    help: str = ""
    choices: tuple[str, ...] = ()
    required: bool = False
    placeholder: str = ""
    heading: str = ""
    columns: tuple[FormField, ...] = ()
    rows: tuple[tuple[str, ...], ...] = ()


class FormValues:
    """The submitted or initial values of a form. A missing field reads as an empty string.

    ``unedited`` names the fields that are known to contain their stored values (see `restore_unedited`).
    """

    def __init__(self, values: Mapping[str, str], unedited: Container[str] = ()) -> None:
        self._values = values
        self.unedited = unedited

    @classmethod
    def from_fields(cls, fields: Iterable[FormField]) -> FormValues:
        values: dict[str, str] = {}
        for field in fields:
            values |= {field.name: field.value, **_name_cells(field, field.rows)}
        return cls(values)

    def get_rows(self, field: FormField) -> list[tuple[str, ...]]:
        rows: list[tuple[str, ...]] = []
        while True:
            names = [f"{field.name}.{len(rows)}.{column.name}" for column in field.columns]
            if not all(name in self._values for name in names):
                return rows
            rows.append(tuple(map(self.get_text, names)))

    def replace_rows(self, field: FormField, rows: Iterable[tuple[str, ...]]) -> FormValues:
        others = {name: text for name, text in self._values.items() if not name.startswith(f"{field.name}.")}
        return FormValues(others | _name_cells(field, rows))

    def replace(self, **values: str) -> FormValues:
        return FormValues({**self._values, **values})

    def reset_field(self, field: FormField) -> FormValues:
        if field.columns:
            return self.replace_rows(field, field.rows)
        return self.replace(**{field.name: field.value})

    def format_field(self, field: FormField) -> str:
        """Return a field's value as one string that is the same before and after a browser submits it."""
        if field.columns:
            return "\n".join("  ".join(row) for row in self.get_rows(field))
        return re.sub(r"\r\n?", "\n", self.get_raw(field.name)).replace("\0", "\N{REPLACEMENT CHARACTER}")

    def restore_unedited(self, fields: Sequence[FormField]) -> FormValues:
        """Return the values, with each unedited field restored to its exact stored value."""
        stored = FormValues.from_fields(fields)
        unedited = {f.name: f.value for f in fields if self.format_field(f) == stored.format_field(f)}
        return FormValues({**self._values, **unedited}, unedited)

    def make_example(self, fields: Sequence[FormField]) -> FormValues:
        """Return values for the ``curl`` preview, with passwords masked and required fields filled in."""
        shown = dict(self._values)
        for field in fields:
            value = shown.get(field.name, "")
            if field.kind == "password" and (value or field.required):
                shown[field.name] = PASSWORD_PLACEHOLDER
            elif field.required and not value:
                shown[field.name] = field.placeholder
        return FormValues(shown).restore_unedited(fields)

    def get_text(self, name: str) -> str:
        """Return a value. If it was typed, remove surrounding whitespace and convert CRLF to LF."""
        if name in self.unedited:
            return self.get_raw(name)
        return self.get_raw(name).strip().replace("\r\n", "\n")

    def get_raw(self, name: str) -> str:
        return self._values.get(name, "")

    def has_flag(self, name: str) -> bool:
        return self.get_text(name) == "yes"

    def get_flags(self, prefix: str) -> list[str]:
        """Return the names of the selected checkboxes that start with ``prefix``, minus the prefix."""
        return [
            name.removeprefix(prefix) for name, on in self._values.items() if on and name.startswith(prefix)
        ]

    def get_number(self, name: str) -> float | None:
        text = self.get_text(name)
        if not text:
            return None
        if _AMBIGUOUS_NUMBER.fullmatch(text):
            raise bad_value(name, text, Phrase("a number without a thousands separator, such as 1000 or 1.5"))
        with contextlib.suppress(ValueError):
            number = float(text.replace(",", "."))
            if number == number and abs(number) != float("inf"):  # noqa: PLR0124  # rejects NaN
                return int(number) if number == int(number) else number
        raise bad_value(name, text, Phrase("a number"))

    def get_integer(self, name: str) -> int | None:
        number = self.get_number(name)
        # Many languages write one thousand as "1.000", which must not be read as 1.
        if isinstance(number, float) or "." in self.get_text(name):
            raise bad_value(name, self.get_text(name), Phrase("an integer"))
        return number

    def get_lines(self, name: str) -> list[str]:
        return [line.strip() for line in self.get_text(name).split("\n") if line.strip()]

    def get_pairs(self, name: str) -> dict[str, str]:
        """Parse a field that contains one ``key=value`` pair per line, as written by `format_pairs`."""
        pairs: dict[str, str] = {}
        for line in self.get_lines(name):
            pair = _PAIR.fullmatch(line)
            if pair is None or _unquote(pair[1]) in pairs:
                raise bad_value(name, line, Phrase("one KEY=VALUE pair per line, with no duplicate keys"))
            pairs[_unquote(pair[1])] = _unquote(pair[2])
        return pairs


def _name_cells(field: FormField, rows: Iterable[tuple[str, ...]]) -> dict[str, str]:
    return {
        f"{field.name}.{n}.{column.name}": value
        for n, row in enumerate(rows)
        for column, value in zip(field.columns, row, strict=True)
    }


async def read_form(
    request: web.Request, *, content_field: str = "", max_fields: int = MAX_FIELDS
) -> FormValues:
    """Read a form. ``content_field`` names the field that contains a configuration's content, if any."""
    if request.content_type != FORM_CONTENT_TYPE:
        raise bad_value("Content-Type", request.content_type, FORM_CONTENT_TYPE)
    try:
        body = await read_limited_body(request, MAX_CONTENT_FORM_BYTES if content_field else MAX_BODY_BYTES)
    except Problem as problem:
        if problem.code == "too_large":
            raise request_too_large(
                CONTENT_LIMIT if content_field else f"{METADATA_LIMIT}, and {_TEXT_LIMIT}"
            ) from None
        raise
    if not body.isascii() or body.count(b"&") >= max_fields:
        raise _make_invalid_form_error(max_fields)
    encoded = dict(pair.partition("=")[::2] for pair in body.decode().split("&") if pair)
    if content_field and len(body) - len(encoded.get(content_field, "")) > MAX_DETAIL_BYTES:
        raise request_too_large(f"{_TEXT_LIMIT}, and all details at most {MAX_DETAIL_BYTES} bytes")
    try:
        values = {decode_form_value(name): decode_form_value(value) for name, value in encoded.items()}
    except ValueError:
        raise _make_invalid_form_error(max_fields) from None
    # Converting CRLF to LF can halve the size, so anything smaller may still be valid content.
    if len(values.get(content_field, "").encode()) > 2 * MAX_CONFIG_BYTES:
        raise request_too_large(CONTENT_LIMIT)
    request[FIELDS_KEY] = values
    return FormValues(values)


def _make_invalid_form_error(max_fields: int) -> Problem:
    accepted = f"a URL-encoded UTF-8 form with at most {max_fields} fields"
    return Problem("bad_value", "the request body is not a valid form", field="body", accepted=accepted)


def format_pairs(pairs: Mapping[str, str]) -> str:
    """Format one pair per line, using a JSON string for any key or value that would not survive parsing."""
    return "\n".join(f"{_quote(key, is_key=True)}={_quote(value)}" for key, value in pairs.items())


def _quote(text: str, *, is_key: bool = False) -> str:
    is_plain = text.isprintable() and text == text.strip() and not text.startswith('"')
    return text if is_plain and not (is_key and "=" in text) else msgspec.json.encode(text).decode()


def _unquote(text: str) -> str:
    try:
        return msgspec.json.decode(text, type=str)
    except msgspec.DecodeError:
        return text.strip()


def format_number_field(value: float | None) -> str:
    return "" if value is None else msgspec.json.encode(int(value) if value == int(value) else value).decode()


def drop_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    """Omit empty values so that the API applies its defaults."""
    return {name: value for name, value in values.items() if value not in (None, "", {}, [])}
