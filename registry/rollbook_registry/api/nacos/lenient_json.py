"""A JSON decoder that coerces types like Jackson, the library that Nacos uses.

Clients rely on this coercion. The C++ client sends all numbers as strings, the Node.js client passes on the
port in whatever type the application supplied, and the Python client can send numbers as metadata values.

The rules are those of ``StdDeserializer`` in jackson-databind 2.13, except that ``null`` and blank strings
are treated as absent. Jackson converts them to 0 or false, which would stop all traffic to an instance.
"""

import contextlib
import functools
import json
import math
import re
from collections.abc import Callable, Hashable
from typing import Any, Final, NoReturn, cast

import msgspec
from msgspec import inspect

from rollbook.errors import Problem, bad_value, prefix_problem_field
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.api.json_size import MAX_JSON_VALUES, MAX_UNCHECKED_BYTES, check_json_size

MAX_COERCED_VALUES: Final = 10_000
"""Maximum number of values that :func:`decode_lenient_json` converts. Each takes a few microseconds."""

_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,20}")
_DECIMAL: Final = re.compile(r"([+-]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?)[dDfF]?")
"""The quantifiers are possessive, because backtracking would be quadratic in the number of digits."""
_BOOLEANS: Final = {"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False}
_ABSENT_TEXTS: Final = frozenset({"", "null"})

_TYPE_DESCRIPTIONS: Final[dict[type[inspect.Type], str]] = {
    inspect.StrType: "a string",
    inspect.IntType: "an integer",
    inspect.FloatType: "a number",
    inspect.BoolType: "true or false",
    inspect.DictType: "an object",
    inspect.StructType: "an object",
    inspect.ListType: "an array",
}


class _NumberText(str):
    """A JSON number in its original spelling, which is preserved if the target type is a string."""

    __slots__ = ()


def decode_lenient_json[T](data: str | bytes, type_: type[T]) -> T:
    """Decode JSON into ``type_``, coercing values as needed. As in Jackson, trailing data is ignored.

    Raises:
        Problem: 400 ``bad_value``, with the name of the invalid field.
    """
    if len(data) <= MAX_UNCHECKED_BYTES:
        # Almost every message is small and well typed, and a generator would slow that case down.
        try:
            return msgspec.json.decode(data, type=type_)
        except msgspec.DecodeError, UnicodeError, RecursionError:
            pass
    steps = decode_in_steps(data, type_)
    try:
        for _ in range(MAX_COERCED_VALUES):
            next(steps)
    except StopIteration as end:
        return cast("T", end.value)
    accepted = f"JSON with at most {MAX_COERCED_VALUES} values, unless they all have the expected types"
    raise Problem("bad_value", f"too many values: must be {accepted}", field="body", accepted=accepted)


def decode_in_steps[T](data: str | bytes, type_: type[T], *, max_values: int = MAX_JSON_VALUES) -> Steps[T]:
    """Decode like :func:`decode_lenient_json`, but in steps and therefore without `MAX_COERCED_VALUES`."""
    if len(data) > MAX_UNCHECKED_BYTES:
        yield from check_json_size(
            data.encode(errors="replace") if isinstance(data, str) else data, max_values
        )
    try:
        return msgspec.json.decode(data, type=type_)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        pass
    yield
    # The most common mismatch is a number sent as a string, which msgspec can coerce quickly.
    with contextlib.suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.json.decode(data, type=type_, strict=False)
    yield
    try:
        text = data if isinstance(data, str) else data.decode("utf-8-sig")
        value, _ = _DECODER.raw_decode(text.lstrip(" \t\r\n"))
    except (ValueError, RecursionError) as error:
        reason = (
            error.msg
            if isinstance(error, json.JSONDecodeError)
            else "the input is not UTF-8 or is nested too deeply"
        )
        raise Problem("bad_value", f"invalid JSON: {reason}", field="body", accepted="JSON") from None
    try:
        return cast("T", (yield from _convert_required(value, _type_info(cast("Hashable", type_)))))
    except Problem as problem:
        raise (problem if problem.field else prefix_problem_field("body", problem)) from None


def _reject_constant(name: str) -> NoReturn:
    raise json.JSONDecodeError(f"{name} is not a valid number", name, 0)


_DECODER: Final = json.JSONDecoder(
    parse_int=_NumberText, parse_float=_NumberText, parse_constant=_reject_constant
)


@functools.cache
def _type_info(type_: Hashable) -> inspect.Type:
    return inspect.type_info(type_)


def _convert_value(value: Any, type_: inspect.Type) -> Steps[Any]:
    """Coerce a decoded value to ``type_``. A result of ``None`` means that the value is absent."""
    if value is None or isinstance(type_, inspect.AnyType):
        return value
    if isinstance(type_, inspect.UnionType):
        # The message types only use unions of the form `T | None`.
        type_ = next(t for t in type_.types if not isinstance(t, inspect.NoneType))
    yield
    to_scalar = _SCALARS.get(type(type_))
    converted = _UNCONVERTIBLE if to_scalar is None else to_scalar(value)
    match type_:
        case inspect.DictType() if isinstance(value, dict):
            converted = {}
            for name, inner in value.items():
                key = yield from _convert_nested(name, name, type_.key_type)
                converted[key] = yield from _convert_nested(name, inner, type_.value_type)
        case inspect.ListType() if isinstance(value, list):
            converted = []
            for n, inner in enumerate(value):
                item = yield from _convert_nested(f"[{n}]", inner, type_.item_type, convert=_convert_required)
                converted.append(item)
        case inspect.StructType() if isinstance(value, dict):
            converted = yield from _to_struct(value, type_)
    if converted is _UNCONVERTIBLE:
        raise bad_value("", value, _TYPE_DESCRIPTIONS[type(type_)])
    return converted


_UNCONVERTIBLE = sentinel("_UNCONVERTIBLE")


def _convert_required(value: Any, type_: inspect.Type) -> Steps[Any]:
    """Coerce a value that has no default, and therefore cannot be absent."""
    converted = yield from _convert_value(value, type_)
    if converted is None and not isinstance(type_, inspect.UnionType):
        raise bad_value("", value, _TYPE_DESCRIPTIONS[type(type_)])
    return converted


def _convert_nested(
    path: str,
    value: Any,
    type_: inspect.Type,
    *,
    convert: Callable[[Any, inspect.Type], Steps[Any]] = _convert_value,
) -> Steps[Any]:
    try:
        return (yield from convert(value, type_))
    except Problem as problem:
        dot = "." if problem.field and not problem.field.startswith("[") else ""
        raise prefix_problem_field(f"{path}{dot}", problem) from None


def _to_struct(value: dict[str, Any], type_: inspect.StructType) -> Steps[Any]:
    given = {}
    for field in type_.fields:
        converted = yield from _convert_nested(field.encode_name, value.get(field.encode_name), field.type)
        if converted is not None:
            given[field.name] = converted
        elif field.required:
            raise Problem(
                "bad_value",
                f"{field.encode_name} is required and must be {_TYPE_DESCRIPTIONS[type(field.type)]}",
                field=field.encode_name,
                accepted=_TYPE_DESCRIPTIONS[type(field.type)],
            )
    return type_.cls(**given)


def _to_text(value: Any) -> Any:
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, str):
        return _UNCONVERTIBLE
    try:
        value.encode()
    except UnicodeEncodeError:
        # The string contains a lone surrogate, which could not be encoded in a response.
        return _UNCONVERTIBLE
    return str(value)


def _to_integer(value: Any) -> Any:
    if not isinstance(value, str):
        return _UNCONVERTIBLE
    text = value.strip()
    if text in _ABSENT_TEXTS:
        return None
    if _INTEGER.fullmatch(text):
        return int(text)
    # Jackson truncates fractional numbers, but rejects strings that contain a fraction.
    number = float(text) if isinstance(value, _NumberText) else math.inf
    return math.trunc(number) if math.isfinite(number) else _UNCONVERTIBLE


def _to_decimal(value: Any) -> Any:
    if not isinstance(value, str):
        return _UNCONVERTIBLE
    text = value.strip()
    if text in _ABSENT_TEXTS:
        return None
    found = _DECIMAL.fullmatch(text)
    number = float(found[1]) if found else math.inf
    return number if math.isfinite(number) else _UNCONVERTIBLE


def _to_boolean(value: Any) -> Any:
    if isinstance(value, bool):
        return value
    if isinstance(value, _NumberText):
        # Jackson treats any nonzero integer as true.
        return value != "0" if value.lstrip("-").isdigit() else _UNCONVERTIBLE
    if not isinstance(value, str):
        return _UNCONVERTIBLE
    text = value.strip()
    return None if text in _ABSENT_TEXTS else _BOOLEANS.get(text, _UNCONVERTIBLE)


_SCALARS: Final[dict[type[inspect.Type], Callable[[Any], Any]]] = {
    inspect.StrType: _to_text,
    inspect.IntType: _to_integer,
    inspect.FloatType: _to_decimal,
    inspect.BoolType: _to_boolean,
}
