"""Evaluates the expressions that scripts use to change configurations, and rejects all others.

The script never reaches a database engine, so it has no way to access files.
"""

import dataclasses
import fnmatch
import operator
import re
from collections.abc import Callable
from typing import Final

from sqlglot import exp

from rollbook_cli.configs.sql.statements import ScriptError
from rollbook_cli.configs.sql.tables import Row, Table, Value, collate, to_bytes, to_number

MAX_VALUE_BYTES: Final = 16 * 1024 * 1024

_ARITHMETIC: Final[dict[str, Callable[[int, int], int]]] = {
    "gt": operator.gt, "gte": operator.ge, "lt": operator.lt, "lte": operator.le, "add": operator.add,
}  # fmt: skip


def require_only(node: exp.Expr, *clauses: str) -> None:
    """Reject a clause that would otherwise be ignored, such as a join or a limit."""
    for name, value in node.args.items():
        if value and name not in clauses:
            raise ScriptError(f"{node.key.upper()} with {name.strip('_').upper()} is not supported")


@dataclasses.dataclass
class Scope:
    """What an expression can refer to.

    Attributes:
        spend: Accounts for one operation and the bytes that it creates, and fails if a limit is exceeded.
        inserted: The row that ``VALUES()`` refers to in ``ON DUPLICATE KEY UPDATE``.
    """

    strings: list[bytes]
    variables: Row
    find_table: Callable[[exp.Expr], Table]
    spend: Callable[[int], None]
    table: Table | None = None
    alias: str = ""
    inserted: Row = dataclasses.field(default_factory=dict)

    def enter(self, source: exp.Expr) -> tuple[Scope, Table]:
        table = self.find_table(source)
        return dataclasses.replace(self, table=table, alias=source.alias_or_name), table

    def find_rows(self, statement: exp.Expr) -> list[Row]:
        rows = [row for _, row in sorted(self.table.rows.items())] if self.table else [{}]
        where = statement.args.get("where")
        return [row for row in rows if where is None or self._test(where.this, row)]

    def select(self, query: exp.Expr) -> list[list[Value]]:
        if not isinstance(query := query.unnest(), exp.Select):
            raise ScriptError(f"{query.key.upper()} is not supported")
        require_only(query, "expressions", "from_", "where")
        if query.find(exp.AggFunc):
            raise ScriptError("aggregate functions are not supported")
        scope, source = dataclasses.replace(self, table=None), query.args.get("from_")
        if source is not None and source.name.lower() != "dual":
            scope = self.enter(source.this)[0]
        return [[scope.attempt(item, row) for item in query.expressions] for row in scope.find_rows(query)]

    def attempt(self, node: exp.Expr, row: Row) -> Value:
        """Evaluate an expression whose result may never be used. On an error, return ``...`` (unknown)."""
        self.spend(8)
        try:
            return self.evaluate(node, row)
        except ScriptError:
            return ...

    def evaluate(self, node: exp.Expr, row: Row) -> Value:  # noqa: C901, PLR0911, PLR0912  # one case per operator
        self.spend(0)
        match node:
            case exp.Literal(is_string=True) | exp.National():
                return self.strings[int(node.name)]
            case exp.Literal():
                return to_number(node.name.encode())
            case exp.HexString():
                return bytes.fromhex("0" * (len(node.name) % 2) + node.name)
            case exp.Null():
                return None
            case exp.Column() if self.table and node.table in {"", self.alias}:
                return row.get(self.table.check_column(node.name))
            case exp.Parameter():
                return self.variables.get(node.name.lower(), ...)
            case exp.Anonymous(expressions=[column]) if node.name.lower() == "values":
                return self.inserted.get(column.name.lower())
            case exp.Paren() | exp.Alias():
                return self.evaluate(node.this, row)
            case exp.Introducer() if node.name.lower().startswith(("_utf8", "_binary")):
                return self.evaluate(node.expression, row)
            case exp.And() | exp.Or():
                decisive = isinstance(node, exp.Or)
                results = [self._test(node.this, row), self._test(node.expression, row)]
                return decisive if decisive in results else None if None in results else not decisive
            case exp.Is(expression=exp.Null()) if (value := self.evaluate(node.this, row)) is not ...:
                return (value is None) != bool(node.args.get("negate"))
            case exp.Exists():
                return bool(self.select(node.this))
            case exp.Subquery() if len(rows := self.select(node)) <= 1:
                return rows[0][0] if rows else None
            case exp.In() if node.expressions:
                value, *items = [self.evaluate(item, row) for item in (node.this, *node.expressions)]
                if value is not None and any(i is not None and self._equals(node, value, i) for i in items):
                    return True
                return None if None in (value, *items) else False
            case exp.If() | exp.Case(this=None):
                for branch in node.args.get("ifs") or [node]:
                    if self._test(branch.this, row):
                        return self.evaluate(branch.args["true"], row)
                return self.evaluate(node.args.get("default") or node.args.get("false") or exp.Null(), row)
            case exp.Coalesce():
                values = (self.evaluate(item, row) for item in node.iter_expressions())
                return next((value for value in values if value is not None), None)
            case _ if node.key in {
                *_ARITHMETIC,
                "not",
                "eq",
                "neq",
                "like",
                "concat",
                "replace",
                "chr",
                "strposition",
            }:
                operands = [self.evaluate(item, row) for item in node.iter_expressions()]
                return None if None in operands and node.key != "chr" else self._apply(node, operands)
        name = node.name if isinstance(node, exp.Anonymous) else node.key
        raise ScriptError(f"{name.upper():.64} is not supported here")

    def _apply(self, node: exp.Expr, operands: list[Value]) -> Value:  # noqa: PLR0911
        match node.key, [to_bytes(operand) for operand in operands]:
            case "not", [value]:
                return not to_number(value)
            case "eq" | "neq", _:
                return self._equals(node, *operands) == (node.key == "eq")
            case "like", [text, pattern]:
                # fnmatch generates a regular expression that cannot backtrack exponentially.
                glob = re.sub(r"(?s)\\?.", _translate_wildcard, pattern.decode())
                found = re.match("(?i)" * self._ignores_case(node) + fnmatch.translate(glob), text.decode())
                return bool(found) != bool(node.args.get("negate"))
            case "concat", parts:
                self._allocate(sum(map(len, parts)))
                return b"".join(parts)
            case "replace", [text, old, new]:
                if not old or old not in text:
                    return text
                self._allocate(len(text) + text.count(old) * (len(new) - len(old)))
                return text.replace(old, new)
            case "strposition", [_, _] as pair:  # INSTR and LOCATE
                given = dict(zip((item.arg_key for item in node.iter_expressions()), pair, strict=True))
                fold = str.lower if self._ignores_case(node) else str
                return fold(given["this"].decode()).find(fold(given["substr"].decode())) + 1
            case "chr", codes:
                return bytes(map(to_number, codes))
            case name, [left, right] if name in _ARITHMETIC:
                return _ARITHMETIC[name](to_number(left), to_number(right))
        raise ScriptError(f"{node.key.upper()} has the wrong number of arguments")

    def _allocate(self, size: int) -> None:
        if size > MAX_VALUE_BYTES:
            raise ScriptError(f"a value is longer than {MAX_VALUE_BYTES >> 20} MiB")
        self.spend(size)

    def _test(self, node: exp.Expr, row: Row) -> bool | None:
        value = self.evaluate(node, row)
        return None if value is None else bool(value if isinstance(value, int) else to_number(value))

    def _equals(self, node: exp.Expr, left: Value, right: Value) -> bool:
        if isinstance(left, int) or isinstance(right, int):
            return to_number(left) == to_number(right)
        if collate(left, ignores_case=True) != collate(right, ignores_case=True):
            return False
        return self._ignores_case(node) or collate(left, ignores_case=False) == collate(
            right, ignores_case=False
        )

    def _ignores_case(self, node: exp.Expr) -> bool:
        return all(self.table and self.table.ignores_case(c.name.lower()) for c in node.find_all(exp.Column))


def _translate_wildcard(found: re.Match[str]) -> str:
    character = found[0][-1]
    return {"%": "*", "_": "?"}.get(found[0], f"[{character}]" if character in "*?[" else character)
