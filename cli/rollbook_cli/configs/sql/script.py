"""Applies the statements of a MySQL script to the Nacos tables.

A statement that could change one of those tables is either applied or rejected, but never skipped.
"""

import itertools
import logging
import re
from collections.abc import Callable
from typing import Final

from sqlglot import exp
from sqlglot.dialects.mysql import MySQL
from sqlglot.errors import SqlglotError

from rollbook_cli.configs.sql.expressions import Scope, require_only
from rollbook_cli.configs.sql.statements import NAME, TABLE, ScriptError, StatementReader, unquote
from rollbook_cli.configs.sql.tables import KEYS, Row, Table, Value, to_bytes

MAX_TOKENS: Final = 500_000
ROW_BYTES: Final = 1000
"""The approximate memory usage of a row, excluding its strings."""

_MENTION: Final = re.compile(rf"(?i)(?<![\w@])({'|'.join(KEYS)})\b")
_UNUSED_COLUMN: Final = re.compile(r"md5|gmt_\w+|src_\w+|create_source")
_HARMLESS: Final = re.compile(r"(?i)(select|show|desc|lock|grant|analyze|optimize|create (unique )?index)")
_TARGET: Final = re.compile(
    rf"(?i)(?P<verb>create|alter|truncate)(?: table\b|(?<=truncate))(?P<if> if not exists)? ?{TABLE} ?"
)

logging.getLogger("sqlglot").setLevel(logging.CRITICAL)


class Script:
    """The state of a MySQL session.

    Attributes:
        tables: The Nacos tables, by database and name.
        other_tables: The names of the other tables into which the script inserts rows.
    """

    def __init__(self, read: Callable[[int], bytes], spend: Callable[[int], None]) -> None:
        self.reader = StatementReader(read, KEYS)
        self.tables: dict[tuple[str, str], Table] = {}
        self.other_tables: set[str] = set()
        self._scope = Scope([], {}, self._find_table, spend)
        self._settings: Row = {"autocommit": 1, "sql_mode": b"", "character_set_client": b"utf8"}
        self._database = ""
        self._uncommitted: list[tuple[Table, Row | None, Row | None]] = []
        self._in_transaction = self._is_locked = self._has_dynamic_sql = False

    def run(self) -> None:
        for text, strings, other_table in self.reader:
            self._scope.strings = strings
            self._scope.spend(0)
            if other_table:
                self.other_tables.add(other_table)
            elif text:
                self._track_transaction(text.lower())
                self._execute(text)
            if not self._in_transaction and to_bytes(self._settings["autocommit"]) not in {b"0", b"off"}:
                self._uncommitted.clear()
        if self._uncommitted or self._is_locked:
            raise ScriptError("the script ends without COMMIT or UNLOCK TABLES; the file may be truncated")

    def _track_transaction(self, text: str) -> None:
        if text.startswith("rollback"):
            if " to " in text and self._uncommitted:
                raise ScriptError("savepoints are not supported")
            for table, old, new in reversed(self._uncommitted):
                table.replace(new, old)
        if re.match(
            r"(begin|start|commit|rollback|(un)?lock|create|alter|drop|truncate)\b(?! temp| to)", text
        ):
            self._uncommitted.clear()
            self._in_transaction = text.startswith(("begin", "start"))
            if text.startswith(("lock", "unlock")):
                self._is_locked = text.startswith("lock")

    def _execute(self, text: str) -> None:  # noqa: C901, PLR0912  # one case per kind of statement
        verb, strings = re.split(r"\W", text.lower(), maxsplit=1)[0], self._scope.strings
        if verb in {"set", "prepare", "select", "call", "execute", "create"} and not _TARGET.match(text):
            self._has_dynamic_sql |= any(_MENTION.search(each.decode(errors="replace")) for each in strings)
        if verb == "source" or text.startswith("\\"):
            raise ScriptError("client commands such as SOURCE are not supported; combine the files instead")
        if re.match(r"(?i)(create table|(insert|replace)( ignore)? into|update) '", text):
            raise ScriptError("names in double quotes are not supported; use the MySQL syntax")
        if verb in {"execute", "call"} and self._has_dynamic_sql:
            raise ScriptError("prepared statements are not supported")
        if found := re.fullmatch(r"(?i)use\b ?(`[^`]*`|\S+) ?(.*)", text):
            self._database = unquote(found[1])
            if found[2]:  # The client needs no semicolon after USE.
                self._track_transaction(found[2].lower())
                self._execute(found[2])
        elif found := re.fullmatch(rf"(?i)drop (?:database|schema)(?: if exists)? ?({NAME})", text):
            self.tables = {key: table for key, table in self.tables.items() if key[0] != unquote(found[1])}
        elif re.match(r"(?i)drop tables?\b", text):
            for found in re.finditer(TABLE, text):
                self.tables.pop(self._qualify(found["database"], found["table"]), None)
        elif (found := _TARGET.match(text)) and unquote(found["table"]) in KEYS:
            self._define(found)
        elif verb == "set":
            self._set(text)
        elif verb in {"insert", "replace", "update", "delete"} and _MENTION.search(text):
            # sqlglot does not parse REPLACE, which has the same syntax as INSERT.
            self._change(_parse(re.sub(r"(?i)^replace", "INSERT", text)), replaces=verb == "replace")
        else:
            if _MENTION.search(text) and not _HARMLESS.match(text) and not (found and verb == "create"):
                raise ScriptError(f"this {verb.upper():.20} statement is not supported")
            if re.search(r"(?i):=|into ?@|^call", text):
                self._forget_variables(text)

    def _qualify(self, database: str | None, table: str) -> tuple[str, str]:
        return unquote(database or self._database), unquote(table)

    def _find_table(self, source: exp.Expr) -> Table:
        require_only(source, "this", "db", "alias")
        key = self._qualify(source.text("db"), source.name)
        if key not in self.tables:
            raise ScriptError(
                f"the rows of {key[1]:.64} are unknown; if another script creates them, combine the files"
            )
        return self.tables[key]

    def _define(self, found: re.Match[str]) -> None:
        key, verb = self._qualify(found["database"], found["table"]), found["verb"].lower()
        rest, existed = found.string[found.end() :], key in self.tables
        table = self.tables.setdefault(key, Table(key[1]))
        if verb == "truncate":
            for row in list(table.rows.values()):
                table.replace(row, None)
            table.next_id = 1
        elif verb == "alter":
            table.alter(rest, self._scope.strings)
        elif not existed:
            table.create(rest, self._scope.strings)
        elif not found["if"]:
            raise ScriptError(f"the table {key[1]} already exists")

    def _forget_variables(self, text: str) -> None:
        for name in re.findall(r"@`?(\w+)", text):
            self._scope.variables.pop(name.lower(), None)

    def _set(self, text: str) -> None:
        text = re.sub(
            r"(?i)^set (?:names|charset|character set)\b ?(\S+)( collate \S+)?",
            r"SET character_set_client=\1",
            text,
        )
        try:
            assignments = [item.this for item in _parse(text).expressions if item.text("kind") != "GLOBAL"]
        except ScriptError:
            assignments = []
        if not assignments or not all(isinstance(each, exp.EQ) for each in assignments):
            if _MENTION.search(text):
                raise ScriptError("this SET statement is not supported")
            self._forget_variables(text)
            return
        self._scope.spend(sum(map(len, self._scope.strings)))
        for target, source in ((each.this, each.expression) for each in assignments):
            name, value = target.name.lower(), self._scope.attempt(source, {})
            if isinstance(source, exp.SessionParameter):
                value = self._settings.get(source.name.lower(), ...)
            if isinstance(target, exp.Parameter):
                self._scope.variables[name] = value
            elif name in self._settings and target.text("kind").lower() != "global":
                # If the value cannot be evaluated, use the unquoted word itself. For
                # CONCAT(@@sql_mode, ...), use the modes in its string arguments.
                is_concat = isinstance(source, exp.Concat)
                words = b",".join(self._scope.strings) if is_concat else source.name.encode()
                self._settings[name] = to_bytes(words if value is ... else value).lower()
        self.reader.has_escapes = b"no_backslash_escapes" not in to_bytes(self._settings["sql_mode"])

    def _change(self, statement: exp.Expr, *, replaces: bool) -> None:
        self._scope.spend(sum(map(len, self._scope.strings)))
        is_utf8 = re.match(rb"utf8|binary|default", to_bytes(self._settings["character_set_client"]))
        if not is_utf8 and not all(map(bytes.isascii, self._scope.strings)):
            raise ScriptError(
                "SET NAMES selects a character set other than UTF-8; dump the database as utf8mb4"
            )
        if isinstance(statement, exp.Insert):
            self._insert(statement, replaces=replaces)
            return
        if not isinstance(statement, exp.Update | exp.Delete) or not statement.this:
            raise ScriptError("this statement is not supported")
        require_only(statement, "this", "expressions", "where")
        require_only(statement.this, "this", "db", "alias")
        key = self._qualify(statement.this.text("db"), statement.this.name)
        if key[1] not in KEYS or (key not in self.tables and isinstance(statement, exp.Delete)):
            return
        scope, table = self._scope.enter(statement.this)
        for row in scope.find_rows(statement):
            new = _assign(scope, table, row, statement) if isinstance(statement, exp.Update) else None
            self._write(table, row, new)

    def _insert(self, statement: exp.Insert, *, replaces: bool) -> None:
        require_only(statement, "this", "expression", "ignore", "conflict")
        target, source = statement.this, statement.expression
        names = [column.name for column in target.expressions]
        target = target.this if isinstance(target, exp.Schema) else target
        key = self._qualify(target.text("db"), target.name)
        if key[1] not in KEYS or source is None:
            raise ScriptError("this form of INSERT is not supported")
        self.tables.setdefault(key, Table(key[1]))
        scope, table = self._scope.enter(target)
        names = [table.check_column(name) for name in names or table.columns]
        if not names:
            raise ScriptError("the order of the columns is unknown; include CREATE TABLE or the column names")
        if isinstance(source, exp.Values):
            rows = [row.expressions for row in source.expressions]
        else:
            rows = self._scope.select(source)
        for items in rows:
            if len(items) != len(names):
                raise ScriptError(f"a row has {len(items)} values for {len(names)} columns")
            given = {
                n: _compute(self._scope, n, i, {})
                for n, i in zip(names, items, strict=True)
                if not _is_default(i)
            }
            row = scope.inserted = table.make_row(given)
            while (duplicate := table.find_duplicate(row)) and replaces:
                self._write(table, duplicate, None)
            if duplicate and (update := statement.args.get("conflict")):
                self._write(table, duplicate, _assign(scope, table, duplicate, update))
            elif not (duplicate and statement.args.get("ignore")):
                self._write(table, None, row)

    def _write(self, table: Table, old: Row | None, new: Row | None) -> None:
        self._scope.spend(ROW_BYTES)
        table.replace(old, new)
        self._uncommitted.append((table, old, new))


def _parse(text: str) -> exp.Expr:
    if next(itertools.islice(re.finditer(r"['\w]+|\S", text), MAX_TOKENS, None), None):
        raise ScriptError(f"the statement has more than {MAX_TOKENS:,} tokens; insert fewer rows at a time")
    try:
        tokens = MySQL().tokenize(text)
        # The node limit stops the parser from backtracking exponentially on some nested constructs.
        (statement,) = MySQL().parser(max_nodes=100 + 3 * len(tokens)).parse(tokens, text)
    except SqlglotError, ValueError:
        statement = None
    if statement is None:
        raise ScriptError("the statement is incomplete, or its syntax is invalid or not supported")
    return statement


def _is_default(item: exp.Expr | Value) -> bool:
    return isinstance(item, exp.Var | exp.Column) and item.name.lower() == "default"


def _compute(scope: Scope, column: str, item: exp.Expr | Value, row: Row) -> Value:
    if _UNUSED_COLUMN.fullmatch(column):
        return scope.attempt(item, row) if isinstance(item, exp.Expr) else item
    value = scope.evaluate(item, row) if isinstance(item, exp.Expr) else item
    to_bytes(value).decode()  # Fail now, so that the error includes the line number.
    return value


def _assign(scope: Scope, table: Table, old: Row, statement: exp.Expr) -> Row:
    """Apply the assignments in order. In MySQL, each of them sees the results of the earlier ones."""
    row = dict(old)
    for assignment in statement.expressions:
        if not isinstance(assignment, exp.EQ):
            raise ScriptError("an assignment must have the form COLUMN = VALUE")
        column = table.check_column(assignment.this.name)
        row[column] = _compute(scope, column, assignment.expression, row)
    return row
