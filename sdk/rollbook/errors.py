"""Errors with stable codes, encoded as RFC 9457 problem details.

All components share one exception type, :class:`Problem`. The registry raises it and sends it in an HTTP
response or a session message, and the SDK raises it again on the client. Programs should depend only on the
code and the structured fields, because the wording of a message can change.
"""

import copy
import math
import re
from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, Final, get_args, get_type_hints

import msgspec

from rollbook.phrases import Phrase, gettext_noop

PROBLEM_CONTENT_TYPE: Final = "application/problem+json"

ANY_VALUE: Final = gettext_noop("a value")
"""What a required field accepts if nothing more specific is known about it."""

_SHOWN_VALUE_LENGTH: Final = 80

HTTP_STATUS_BY_CODE: Final[dict[str, HTTPStatus]] = {
    "bad_value": HTTPStatus.BAD_REQUEST,
    "bad_frame": HTTPStatus.BAD_REQUEST,
    "tls_required": HTTPStatus.BAD_REQUEST,
    "unauthenticated": HTTPStatus.UNAUTHORIZED,
    "token_expired": HTTPStatus.UNAUTHORIZED,
    "forbidden": HTTPStatus.FORBIDDEN,
    "not_found": HTTPStatus.NOT_FOUND,
    "method_not_allowed": HTTPStatus.METHOD_NOT_ALLOWED,
    "unknown_instance": HTTPStatus.NOT_FOUND,
    "lease_ended": HTTPStatus.CONFLICT,
    "stale_term": HTTPStatus.CONFLICT,
    "epoch_superseded": HTTPStatus.CONFLICT,
    "conflict": HTTPStatus.CONFLICT,
    "pod_terminating": HTTPStatus.GONE,
    "pod_gone": HTTPStatus.GONE,
    "precondition_failed": HTTPStatus.PRECONDITION_FAILED,
    "too_slow": HTTPStatus.REQUEST_TIMEOUT,
    "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "head_too_large": HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
    "limit_reached": HTTPStatus.TOO_MANY_REQUESTS,
    "internal": HTTPStatus.INTERNAL_SERVER_ERROR,
    "not_supported": HTTPStatus.NOT_IMPLEMENTED,
    "instance_failed": HTTPStatus.BAD_GATEWAY,
    "instance_late": HTTPStatus.GATEWAY_TIMEOUT,
    "registry_full": HTTPStatus.SERVICE_UNAVAILABLE,
    "sidecar_full": HTTPStatus.SERVICE_UNAVAILABLE,
    "not_ready": HTTPStatus.SERVICE_UNAVAILABLE,
    "store_unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
    "registry_unreachable": HTTPStatus.SERVICE_UNAVAILABLE,
    "no_instance": HTTPStatus.SERVICE_UNAVAILABLE,
    # These codes are raised only by the SDK.
    "not_followed": HTTPStatus.NOT_FOUND,
    "client_closed": HTTPStatus.SERVICE_UNAVAILABLE,
}


class ProblemDetails(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The wire format of an error (RFC 9457, section 3.1).

    Attributes:
        code: Stable, machine-readable error code, such as ``bad_value``.
        detail: Human-readable description, whose wording can change.
        field: Name of the invalid input field.
        accepted: Description of the values that the field accepts.
        setting: The registry's flag that caused the rejection, such as ``--max-instances``.
        limit: The limit that was exceeded. For ``epoch_superseded``, the lowest epoch that is accepted.
        subject: The service or configuration to which access was denied.
    """

    type: str = ""
    title: str = ""
    status: int = 0
    code: str
    detail: str = ""
    field: str = ""
    accepted: str = ""
    setting: str = ""
    limit: int | None = None
    subject: str = ""


class Problem(Exception):  # noqa: N818  # named after the term in RFC 9457
    """An error with a stable code.

    Args:
        code: Machine-readable error code, such as ``bad_value``.
        detail: Human-readable description of the error.
        field: Name of the invalid input field, if any.
        accepted: Description of the values that the field accepts.
        setting: The server's flag that caused the rejection, such as ``--max-entries``.
        limit: The numeric bound that the request violated, such as the value of that flag.
        subject: Name of the service or other object that was rejected, if the error identifies one.

    The ``detail`` and ``accepted`` attributes are always English strings.
    """

    _field_position: int | None = None
    """Where ``detail`` names the field, if this module built the message."""

    def __init__(
        self,
        code: str,
        detail: str | Phrase,
        *,
        field: str = "",
        accepted: str | Phrase = "",
        setting: str = "",
        limit: int | None = None,
        subject: str = "",
    ) -> None:
        self.code = code
        self.detail = str(detail)
        self.field = field
        self.accepted = str(accepted)
        super().__init__(self.detail)
        # The console translates these. They are neither sent nor pickled.
        self.detail_phrase = detail
        self.accepted_phrase = accepted
        self.setting = setting
        self.limit = limit
        self.subject = subject

    @property
    def status(self) -> int:
        """The HTTP status that corresponds to the error code."""
        return int(HTTP_STATUS_BY_CODE.get(self.code, HTTPStatus.INTERNAL_SERVER_ERROR))

    @property
    def hint(self) -> str:
        """The accepted values to show after ``detail``, or an empty string if that would repeat them."""
        return "" if self.accepted in self.detail else self.accepted

    def replace(self, **changes: Any) -> Problem:
        """Return a copy with some arguments replaced, so that a reworded error keeps its other fields."""
        phrases: dict[str, Any] = {"detail": self.detail_phrase, "accepted": self.accepted_phrase}
        return Problem(**{name: getattr(self, name) for name in _ARGUMENTS} | phrases | changes)

    def details(self) -> ProblemDetails:
        """Convert the error to its wire format."""
        return ProblemDetails(
            type=f"urn:rollbook:problem:{self.code}",
            title=self.code.replace("_", " "),
            status=self.status,
            code=self.code,
            detail=self.detail,
            field=self.field,
            accepted=self.accepted,
            setting=self.setting,
            limit=self.limit,
            subject=self.subject,
        )

    def __reduce__(self) -> tuple[Any, ...]:
        state = {name: getattr(self, name) for name in ("setting", "limit", "subject", "_field_position")}
        return (_restore_problem, (self.code, self.detail, self.field, self.accepted), state)


_ARGUMENTS: Final = ("code", "detail", "field", "accepted", "setting", "limit", "subject")


def _restore_problem(code: str, detail: str, field: str, accepted: str) -> Problem:
    return Problem(code, detail, field=field, accepted=accepted)


def problem_from_details(details: ProblemDetails) -> Problem:
    """Convert an error from its wire format to an exception."""
    return Problem(**{name: getattr(details, name) for name in _ARGUMENTS})


def copy_problem(problem: Problem) -> Problem:
    """Copy a stored error before raising it, so that its traceback does not grow with every caller."""
    return copy.copy(problem)


def over_limit(
    detail: str, setting: str, limit: float, *, code: str = "limit_reached", field: str = ""
) -> Problem:
    """Build the error for a request that exceeds the limit that the flag ``setting`` configures."""
    bound = int(limit) if math.isfinite(limit) else None
    return Problem(code, f"{detail} ({setting})", field=field, setting=setting, limit=bound)


def _field_problem(before: str, field: str, after: str, accepted: str) -> Problem:
    problem = Problem("bad_value", f"{before}{field}{after}", field=field, accepted=accepted)
    problem._field_position = len(before)  # noqa: SLF001
    return problem


def _value_problem(template: str, field: str, accepted: str | Phrase, **values: object) -> Problem:
    detail = Phrase(template, field=field, accepted=accepted, **values)
    problem = Problem("bad_value", detail, field=field, accepted=accepted)
    problem._field_position = template.index("%(field)s")  # noqa: SLF001
    return problem


def bad_value(field: str, value: object, accepted: str | Phrase) -> Problem:
    """Build the error for an invalid value.

    ``accepted`` must be a noun phrase that completes "must be ...", such as "a number between 0 and 1".
    """
    template = gettext_noop("invalid %(field)s %(value)s: must be %(accepted)s")
    return _value_problem(template, field, accepted, value=_quote(value))


def bad_size(field: str, size: str | Phrase, accepted: str | Phrase) -> Problem:
    """Build the error for a value that is described by its size, such as "9001 bytes", rather than quoted."""
    template = gettext_noop("invalid %(field)s (%(reason)s): must be %(accepted)s")
    return _value_problem(template, field, accepted, reason=size)


def missing_value(field: str, accepted: str | Phrase) -> Problem:
    """Build the error for a required value that is missing or empty."""
    return _value_problem(gettext_noop("missing %(field)s: must be %(accepted)s"), field, accepted)


def unknown_query_parameter(name: str, supported: Iterable[str]) -> Problem:
    """Build the error for a query parameter that the endpoint does not support."""
    accepted = _format_choices(list(supported)) or "no query parameters"
    detail = f"unknown query parameter {_quote(name)}: expected {accepted}"
    return Problem("bad_value", detail, field="query", accepted=accepted)


def _quote(value: object) -> str:
    shown = repr(value[: 2 * _SHOWN_VALUE_LENGTH] if isinstance(value, (str, bytes, list)) else value)
    return f"{shown[:_SHOWN_VALUE_LENGTH]}…" if len(shown) > _SHOWN_VALUE_LENGTH else shown


def prefix_problem_field(prefix: str, problem: Problem) -> Problem:
    """Return a copy of the error with a qualified field name, such as ``entries[3].port`` for ``port``.

    The name is also qualified where the message mentions it.
    """
    field, phrase = f"{prefix}{problem.field}", problem.detail_phrase
    detail, position = problem.detail, problem._field_position  # noqa: SLF001
    if position is None:
        mention = re.search(rf"(?<!\w){re.escape(problem.field)}(?!\w)", detail) if problem.field else None
        position = mention.start() if mention else 0
    detail = f"{detail[:position]}{prefix}{detail[position:]}"
    if isinstance(phrase, Phrase):
        phrase = Phrase(phrase.template, **phrase.values | {"field": field})
    # A phrase without a placeholder for the field cannot express the qualified message.
    qualified = problem.replace(detail=phrase if str(phrase) == detail else detail, field=field)
    qualified._field_position = position  # noqa: SLF001
    return qualified


_READABLE_TYPE_NAMES: Final = {
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "bool": "true or false",
    "null": "null",
    "array": "a list",
    "object": "an object",
}

_WRONG_TYPE_MESSAGE: Final = re.compile(r"Expected `([^`]+)`(?:, got `([^`]+)`)?(.*)", re.DOTALL)
_WRONG_CHOICE_MESSAGE: Final = re.compile(r"Invalid enum value (.+)")
_WRONG_FIELD_MESSAGE: Final = re.compile(r"Object (missing required|contains unknown) field `([^`]*)`")


def problem_from_validation(
    error: msgspec.ValidationError | msgspec.DecodeError, type_: type[Any] | None = None
) -> Problem:
    """Convert a msgspec error to a ``bad_value`` error that names the field and the values it accepts.

    If ``type_`` is given, the error for an unknown field also lists the valid field names.

    msgspec reports the path of an error in ``__post_init__`` only for a ``ValueError`` or ``TypeError``. To
    name the invalid field, raise one of these from a :class:`Problem`, which is then returned with that path.
    """
    message, _, path = str(error).partition(" - at `")
    path = path.rstrip("`").removeprefix("$").removeprefix(".")
    if error.__cause__ is not None and isinstance(problem := error.__cause__.__cause__, Problem):
        return prefix_problem_field(f"{path}." if path else "", problem)
    field = path or "body"
    if found := _WRONG_FIELD_MESSAGE.match(message):
        name = found[2][:_SHOWN_VALUE_LENGTH]
        field = f"{path}.{name}" if path else name
        if found[1] == "missing required":
            return _value_problem(gettext_noop("%(field)s is required"), field, Phrase(ANY_VALUE))
        accepted = _format_choices(_accepted_values(type_, path))
        expected = f": expected {accepted}" if accepted else ""
        return _field_problem("unknown field ", field, expected, accepted or "a supported field")
    if found := _WRONG_TYPE_MESSAGE.fullmatch(message):
        accepted = (
            " or ".join(_READABLE_TYPE_NAMES.get(name, name) for name in found[1].split(" | ")) + found[3]
        )
        given = "a boolean" if found[2] == "bool" else _READABLE_TYPE_NAMES.get(found[2], found[2])
        reason = f": must be {accepted}" + (f", not {given}" if given else "")
        return _field_problem("invalid ", field, reason, accepted)
    accepted = _format_choices(_accepted_values(type_, path)) if path else "a complete, well-formed document"
    choice = _WRONG_CHOICE_MESSAGE.fullmatch(message)
    given = choice[1][:_SHOWN_VALUE_LENGTH] if choice else f"({message[: 4 * _SHOWN_VALUE_LENGTH]})"
    reason = f" {given}: must be {accepted}" if accepted else f": {message}"
    return _field_problem("invalid ", field, reason, accepted)


def _format_choices(names: list[str]) -> str:
    return f"one of {', '.join(names)}" if names[2:] else " or ".join(names)


def _accepted_values(type_: Any, path: str) -> list[str]:
    """Return the field names or string literals that are valid at a path, or an empty list if unknown."""
    options: tuple[Any, ...] = (type_,)
    for name in filter(None, path.replace("[...]", "").split(".")):
        struct = next((t for t in options if hasattr(t, "__struct_fields__")), None)
        # Include the type arguments, so that the path can descend into the elements of a list.
        hint = get_type_hints(struct).get(name.partition("[")[0]) if struct is not None else None
        options = (hint, *get_args(hint))
    for option in options:
        if hasattr(option, "__struct_encode_fields__"):
            return list(option.__struct_encode_fields__)
    texts = [text for option in options for text in (option, *get_args(option)) if isinstance(text, str)]
    return list(dict.fromkeys(texts))
