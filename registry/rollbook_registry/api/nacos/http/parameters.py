"""Parsing of Nacos HTTP request parameters.

As in Nacos, parameters can be sent in the query string or in a form body. If a parameter appears more than
once, the first value wins, and the query string takes precedence over the form. Unknown parameters are
ignored.
"""

import math
import re
from functools import lru_cache
from typing import Final, NoReturn

from rollbook.errors import Problem
from rollbook.model.identifiers import MAX_PORT, NO_PORT, ServiceKey
from rollbook.model.limits import ACCEPTED_METADATA, MAX_METADATA_BYTES, MAX_WEIGHT
from rollbook.model.name_caches import cache_names
from rollbook_registry.api.nacos import lenient_json, service_names
from rollbook_registry.api.nacos.context import page_slice
from rollbook_registry.api.nacos.http.errors import (
    NacosError,
    NacosErrorCode,
    illegal_parameter,
    invalid_request,
)
from rollbook_registry.api.percent_encoding import decode_form_value

FORM_CONTENT_TYPE: Final = "application/x-www-form-urlencoded"

SPRING_BOOLEANS: Final = ("enabled", "ephemeral", "healthy", "healthyOnly")
"""Boolean parameters that Nacos parses with Spring in v2 and v3.

Spring treats 1 as true and rejects unrecognized values, whereas v1 treats both as false.
"""

_TRUE_WORDS: Final = frozenset({"true", "t", "yes", "y", "on"})
_FALSE_WORDS: Final = frozenset({"false", "f", "no", "n", "off", "0"})
_INTEGER_PATTERN = re.compile(r"[+-]?[0-9]{1,10}")

MAX_CACHED_LENGTH: Final = 512
"""Maximum length of a string whose parsed form is cached."""

MAX_PARAMETERS: Final = 10_000
"""Maximum number of parameters in a query or form. Tomcat, which Nacos runs on, has the same limit."""

MAX_METADATA_LENGTH: Final = 8 * MAX_METADATA_BYTES
"""Maximum length of encoded metadata. JSON can escape a byte as six characters, and adds punctuation."""


@lru_cache(maxsize=1024)
def parse_port_parameter(text: str) -> int:
    if not (_INTEGER_PATTERN.fullmatch(text) and NO_PORT <= int(text) <= MAX_PORT):
        raise illegal_parameter("port", f"the value should be between {NO_PORT} and {MAX_PORT}.")
    return int(text)


@lru_cache(maxsize=256)
def is_form_content(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower() == FORM_CONTENT_TYPE


def parse_nacos_boolean(text: str) -> bool:
    return text.lower() in _TRUE_WORDS


class Parameters:
    """The parameters of a request.

    Args:
        query: The raw query string without the leading question mark, decoded as Latin-1.
        form: The raw form body, decoded as Latin-1.
    """

    __slots__ = ("values",)

    def __init__(self, query: str, form: str = "") -> None:
        self.values: dict[str, str] = {}
        for text in (query, form):
            if text:
                self._parse_pairs(text)

    def _parse_pairs(self, text: str) -> None:
        if len(text) > MAX_PARAMETERS and text.count("&") >= MAX_PARAMETERS:
            raise invalid_request(f"the request exceeds the limit of {MAX_PARAMETERS} parameters")
        values = self.values
        for pair in text.split("&"):
            name, _, value = pair.partition("=")
            if "%" in value or "+" in value or not value.isascii():
                value = _decode_parameter(value)
            if "%" in name or "+" in name or not name.isascii():
                name = _decode_parameter(name)
            if name and name not in values:
                values[name] = value

    def with_parameters(self, values: dict[str, str]) -> Parameters:
        parameters = Parameters.__new__(Parameters)
        parameters.values = self.values | values
        return parameters

    def with_spring_booleans(self) -> Parameters:
        """Validate :data:`SPRING_BOOLEANS`, and return the parameters with ``1`` replaced by ``true``."""
        ones = {}
        for name in SPRING_BOOLEANS:
            text = self.get_text(name)
            if text == "1":
                ones[name] = "true"
            elif text and not parse_nacos_boolean(text) and text.lower() not in _FALSE_WORDS:
                raise invalid_request(f"invalid {name} '{text}': must be true or false")
        return self.with_parameters(ones) if ones else self

    def __contains__(self, name: str) -> bool:
        return bool(self.get_text(name))

    def get_untrimmed(self, name: str) -> str:
        return self.values.get(name, "")

    def get_text(self, name: str, default: str = "") -> str:
        return self.values.get(name, "").strip() or default

    # Nacos has three different messages for a missing parameter, depending on which layer reads it.

    def require_text(self, name: str) -> str:
        """Return a required parameter, or raise the error that the Nacos v1 handlers use."""
        return self.values.get(name, "").strip() or _raise_missing(f"Param '{name}' is required.")

    def require_spring(self, name: str) -> str:
        """Return a required parameter, or raise the error that Nacos uses for Spring-bound parameters."""
        return self.get_text(name) or _raise_missing(f"Parameter '{name}' is missing")

    def require_typed(self, name: str, type_: str = "String") -> str:
        """Return a required parameter, or raise the error that the Nacos v2 handlers use."""
        return self.get_text(name) or _raise_missing(
            f"Required parameter '{name}' type {type_} is not present"
        )

    def get_boolean(self, name: str, *, default: bool) -> bool:
        text = self.get_text(name)
        return parse_nacos_boolean(text) if text else default

    def get_integer(self, name: str, default: int) -> int:
        text = self.get_text(name)
        if not text:
            return default
        if not _INTEGER_PATTERN.fullmatch(text):
            raise _invalid_number(text)
        return int(text)

    def get_page(self, default_size: int) -> slice:
        return page_slice(self.get_integer("pageNo", 1), self.get_integer("pageSize", default_size))

    def get_namespace_id(self) -> str:
        return self.get_text("namespaceId")

    def get_target_service(self) -> ServiceKey:
        return service_names.parse_service_key(
            self.require_text("serviceName"), self.get_text("groupName"), self.get_text("namespaceId")
        )

    def get_cluster_name(self) -> str:
        return self.get_text("clusterName") or self.get_text("cluster")

    def get_port(self) -> int:
        return parse_port_parameter(self.require_text("port"))

    def get_weight(self, default: float) -> float:
        text = self.get_text("weight")
        if not text:
            return default
        weight = _parse_finite_float(text)
        if not 0.0 <= weight <= MAX_WEIGHT:
            raise NacosError(
                f"instance format invalid: The weights range from 0.0 to {MAX_WEIGHT}",
                code=NacosErrorCode.WEIGHT,
            )
        return weight

    def get_ratio(self, name: str, default: float | None) -> float | None:
        text = self.get_text(name)
        if not text:
            return default
        ratio = _parse_finite_float(text)
        if not 0.0 <= ratio <= 1.0:
            raise illegal_parameter(name, "the value should be between 0.0 and 1.0.")
        return ratio

    def get_enabled(self, default: bool | None = True) -> bool | None:  # noqa: FBT001, FBT002  # not a flag
        for name in ("enabled", "enable"):
            if name in self:
                return self.get_boolean(name, default=True)
        return default

    def get_metadata(self) -> dict[str, str]:
        return parse_nacos_metadata(self.get_text("metadata"))


def parse_json_parameter[T](name: str, text: str, type_: type[T]) -> T:
    try:
        return lenient_json.decode_lenient_json(text, type_)
    except Problem as problem:
        raise invalid_request(f"Param '{name}' is illegal: {problem.detail}") from None


def parse_nacos_metadata(text: str) -> dict[str, str]:
    """Parse a JSON object or pairs such as ``a=1,b=2``. The result is cached and must not be modified."""
    return _cached_metadata(text) if len(text) <= MAX_CACHED_LENGTH else _parse_metadata_text(text)


def _parse_metadata_text(text: str) -> dict[str, str]:
    if not text:
        return {}
    if len(text) > MAX_METADATA_LENGTH:
        raise invalid_request(
            f"invalid metadata ({len(text)} characters): must be {ACCEPTED_METADATA}, "
            f"encoded in at most {MAX_METADATA_LENGTH} characters"
        )
    metadata = _parse_metadata_json(text)
    if metadata is not None:
        return metadata
    metadata = {}
    for pair in text.rstrip(",").split(","):
        name, separator, value = pair.partition("=")
        if not (separator and value) or "=" in value:
            raise NacosError(f"metadata format incorrect:{text}", code=NacosErrorCode.METADATA)
        metadata[name] = value
    return metadata


def _parse_metadata_json(text: str) -> dict[str, str] | None:
    if text == "null":
        return {}
    if text[0] != "{":
        return None
    try:
        found = lenient_json.decode_lenient_json(text, dict[str, str | None])
    except Problem:
        return None
    return {name: value for name, value in found.items() if value is not None}


_cached_metadata: Final = lru_cache(maxsize=1024)(_parse_metadata_text)


def _parse_finite_float(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise _invalid_number(text)
    return number


def _raise_missing(text: str) -> NoReturn:
    raise NacosError(text, code=NacosErrorCode.MISSING)


def _invalid_number(text: str) -> NacosError:
    return invalid_request(f'For input string: "{text}"')


def decode_percent(text: str) -> str:
    try:
        return decode_form_value(text)
    except UnicodeDecodeError:
        reason = "a parameter is not valid UTF-8"
    except ValueError:
        reason = "invalid percent-encoding in a parameter: encode a literal '%' as %25"
    raise invalid_request(reason)


_cached_decode_percent: Final = cache_names(maxsize=4096)(decode_percent)


def _decode_parameter(text: str) -> str:
    return _cached_decode_percent(text) if len(text) <= MAX_CACHED_LENGTH else decode_percent(text)
