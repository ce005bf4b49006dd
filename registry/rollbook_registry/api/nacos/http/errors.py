"""Errors of the Nacos HTTP API, and their conversion from the registry's own errors.

Every error has an HTTP status and a message. Versions 2 and 3 add a numeric code and a fixed summary.
"""

import enum
from typing import Final

from rollbook.errors import Problem
from rollbook_registry.api.nacos import service_names

MAX_ERROR_LENGTH: Final = 2048
"""Longer messages are truncated. Many Nacos messages quote the input, which can be several MiB long."""


class NacosErrorCode(enum.Enum):
    """The error codes and summaries from ``com.alibaba.nacos.api.model.v2.ErrorCode``."""

    MISSING = (10000, "parameter missing")
    DENIED = (10001, "access denied")
    INVALID = (20002, "parameter validate error")
    NOT_FOUND = (20004, "resource not found")
    CONFLICT = (20005, "resource conflict")
    WEIGHT = (21001, "weight error")
    METADATA = (21002, "instance metadata error")
    INSTANCE = (21004, "instance error")
    SELECTOR = (21006, "selector error")
    EXISTS = (21007, "service already exist")
    NO_SERVICE = (21008, "service not exist")
    NOT_EMPTY = (21009, "service delete failure")
    NAMESPACE = (22000, "illegal namespace")
    NO_NAMESPACE = (22001, "namespace not exist")
    FAILED = (30000, "server error")


class NacosError(Exception):
    """An error to return to a Nacos HTTP client.

    Attributes:
        text: The error message. In v1, it is the entire response body.
        from_parameter_filter: Whether Nacos would report this error from its parameter filter, which responds
            with plain text in every API version.
    """

    def __init__(
        self,
        text: str,
        *,
        status: int = 400,
        code: NacosErrorCode = NacosErrorCode.FAILED,
        from_parameter_filter: bool = False,
    ) -> None:
        if len(text) > MAX_ERROR_LENGTH:
            text = f"{text[:MAX_ERROR_LENGTH]}…"
        super().__init__(text)
        self.text = text
        self.status = status
        self.code = code
        self.from_parameter_filter = from_parameter_filter


def invalid_request(text: str) -> NacosError:
    return NacosError(text, code=NacosErrorCode.INVALID)


def not_found(text: str) -> NacosError:
    return NacosError(text, status=404, code=NacosErrorCode.NOT_FOUND)


def illegal_parameter(name: str, reason: str = service_names.ILLEGAL_CHARACTERS) -> NacosError:
    return NacosError(
        service_names.illegal_parameter_message(name, reason),
        code=NacosErrorCode.INVALID,
        from_parameter_filter=True,
    )


_STATUS_BY_PROBLEM: Final = {
    # Nacos has no equivalent of these errors, and its clients treat a 409 or 410 as a server failure.
    "pod_terminating": 403,
    "pod_gone": 403,
    "lease_ended": 400,
    "unauthenticated": 403,
    "precondition_failed": 500,
}

_CODES_BY_STATUS: Final = {
    400: NacosErrorCode.INVALID,
    401: NacosErrorCode.DENIED,
    403: NacosErrorCode.DENIED,
    404: NacosErrorCode.NOT_FOUND,
}


def problem_to_nacos_error(problem: Problem) -> NacosError:
    if problem.code == "bad_value" and problem.field in service_names.FILTERED_PARAMETERS:
        return illegal_parameter(service_names.FILTERED_PARAMETERS[problem.field])
    if problem.code == "conflict" and problem.field == "ephemeral":
        # This is the Nacos message for an ephemeral/persistent mismatch, including its trailing space.
        return NacosError(f"errCode: 400, errMsg: {problem.detail} ", status=400)
    text = problem.detail
    if problem.code == "bad_value" and problem.hint:
        text = f"{text}; expected {problem.hint}"
    status = _STATUS_BY_PROBLEM.get(problem.code, problem.status)
    code = _CODES_BY_STATUS.get(status, NacosErrorCode.FAILED)
    if problem.code == "precondition_failed":
        code = NacosErrorCode.CONFLICT
    return NacosError(text, status=status, code=code)
