"""The three tables that hold the configurations of a Nacos server."""

import re
from types import EllipsisType
from typing import Final, NamedTuple

from rollbook_cli.configs.sql.statements import NAME, ScriptError, unquote

type Value = bytes | int | EllipsisType | None
"""An ellipsis represents an unknown value, such as the result of ``NOW()``. Using it is an error."""
type Row = dict[str, Value]

KEYS: Final = {
    "config_info": ("id", "data_id", "group_id", "tenant_id"),
    "tenant_info": ("id", "kp", "tenant_id"),
    "config_tags_relation": ("nid", "id", "tag_name", "tag_type"),
}
"""The primary key of each table, followed by its unique key. They are the same in all versions of Nacos."""

_INDEX: Final = re.compile(r"(?i)(primary|unique|key|index|constraint|fulltext|foreign|check)\b")
_HARMLESS_CHANGE: Final = re.compile(r"(?i)((dis|en)able keys|auto_increment|comment|engine|row_format)\b")
_CLAUSE: Final = re.compile(r"(?:[^(),]|\((?:[^()]|\([^()]*+\))*+\))++")


class Column(NamedTuple):
    default: Value = None
    ignores_case: bool = False


class Table:
    """The rows of a table, by primary key. ``columns`` is empty if the script has no ``CREATE TABLE``."""

    def __init__(self, name: str) -> None:
        self.primary_key, *self._unique_key = KEYS[name]
        self.columns: dict[str, Column] = {}
        self.rows: dict[int, Row] = {}
        self.next_id = 1
        self._ignores_case = False
        self._index: dict[tuple[Value, ...], Row] = {}

    def create(self, definition: str, strings: list[bytes]) -> None:
        """Apply the part of ``CREATE TABLE`` that follows the name."""
        body, _, options = definition.rpartition(")")
        if not body.startswith("(") or re.search(r"(?i)\b(select|like|partition)\b", definition):
            raise ScriptError("CREATE TABLE must list the columns")
        self._ignores_case = _ignores_case(options, strings, default=True)
        for clause in _CLAUSE.findall(body[1:]):
            self._define_column(clause.strip(), strings)
        self._read_next_id(options)

    def alter(self, changes: str, strings: list[bytes]) -> None:
        for clause in map(str.strip, _CLAUSE.findall(changes)):
            if found := re.match(r"(?i)(add|modify)( column\b)?( if not exists)? ?(?=[`\w])", clause):
                self._define_column(clause[found.end() :], strings)
            elif not _HARMLESS_CHANGE.match(clause):
                raise ScriptError("ALTER TABLE can only add or modify columns and add keys")
        self._read_next_id(changes)

    def _read_next_id(self, options: str) -> None:
        if found := re.search(r"(?i)auto_increment ?=? ?(\d{1,20})", options):
            self.next_id = max(int(found[1]), max(self.rows, default=0) + 1)

    def _define_column(self, clause: str, strings: list[bytes]) -> None:
        found = re.match(NAME, clause)
        if found is None or _INDEX.match(clause):
            return
        name, options = unquote(found[0]), clause[found.end() :]
        default: Value = b"" if "not null" in options.lower() else None
        if given := re.search(r"(?i)\bdefault\b ?(?:(?:_\w+)?'(\d+)'|(null))?", options):
            default = strings[int(given[1])] if given[1] else None if given[2] else ...
        self.columns[name] = Column(default, _ignores_case(options, strings, default=self._ignores_case))
        if place := re.search(rf"(?i)\b(?:first|after ?({NAME}))$", options):
            order = [other for other in self.columns if other != name]
            order.insert(order.index(self.check_column(place[1])) + 1 if place[1] else 0, name)
            self.columns = {other: self.columns[other] for other in order}
        for row in self.rows.values():
            row.setdefault(name, default)

    def check_column(self, name: str) -> str:
        if self.columns and unquote(name) not in self.columns:
            raise ScriptError(f"the table has no column {name[:64]}")
        return unquote(name)

    def ignores_case(self, column: str) -> bool:
        return column in self.columns and self.columns[column].ignores_case

    def make_row(self, values: Row) -> Row:
        row: Row = {"tenant_id": b""}
        row |= {name: column.default for name, column in self.columns.items()} | values
        if not row.get(self.primary_key):
            row[self.primary_key] = self.next_id
            self.next_id += 1
        return row

    def find_duplicate(self, row: Row) -> Row | None:
        key = self._make_unique_key(row)
        return self.rows.get(to_number(row[self.primary_key])) or (
            None if None in key else self._index.get(key)
        )

    def replace(self, old: Row | None, new: Row | None) -> None:
        if old is not None:
            del self.rows[to_number(old[self.primary_key])]
            self._index.pop(self._make_unique_key(old), None)
        if new is not None:
            if self.find_duplicate(new):
                raise ScriptError(
                    f"two rows have the same {self.primary_key} or ({', '.join(self._unique_key)})"
                )
            number = new[self.primary_key] = to_number(new[self.primary_key])
            self.rows[number] = self._index[self._make_unique_key(new)] = new
            self.next_id = max(self.next_id, number + 1)

    def _make_unique_key(self, row: Row) -> tuple[Value, ...]:
        return tuple(
            None if row.get(name) is None else collate(row[name], ignores_case=self.ignores_case(name))
            for name in self._unique_key
        )


def _ignores_case(options: str, strings: list[bytes], *, default: bool) -> bool:
    options = re.sub(r"(?i)(collate[ =]*)'(\d+)'", lambda m: m[1] + strings[int(m[2])].decode(), options)
    if re.search(r"(?i)_bin\b|_cs\b|binary|blob", options):
        return False
    return default or bool(re.search(r"(?i)collate|charset|character set", options))


def to_bytes(value: Value) -> bytes:
    if value is ...:
        raise ScriptError("a value depends on an unsupported expression")
    return b"%d" % value if isinstance(value, int) else value or b""


def to_number(value: Value) -> int:
    if not re.fullmatch(rb"-?\d{1,20}", text := to_bytes(value)):
        raise ScriptError("a value that is used as a number is not an integer")
    return int(text)


def collate(value: Value, *, ignores_case: bool) -> bytes:
    """Return the form in which MySQL compares a string."""
    text = to_bytes(value).rstrip(b" ")
    return text.decode().lower().encode() if ignores_case else text
