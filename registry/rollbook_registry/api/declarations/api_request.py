"""The request that the handlers of the native API receive, whether it comes over HTTP or from the console."""

import abc
import codecs
import functools
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, problem_from_validation
from rollbook.model.limits import MAX_BODY_BYTES, MAX_DESCRIPTION_LENGTH, METADATA_LIMIT, request_too_large
from rollbook_common.api.namespace_titles import NEW_NAMESPACE_HEADER
from rollbook_registry.api.context import ApiContext
from rollbook_registry.auth.audit import can_see_authors
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, ClientIdentity, Role
from rollbook_registry.auth.core.service_roles import Redactor, ServiceAccess

_FIELD_LIMITS: Final = {
    "metadata": METADATA_LIMIT,
    **{
        name: f"{name} must be at most {MAX_DESCRIPTION_LENGTH} characters"
        for name in ("title", "description", "reason")
    },
}


class ApiRequest(abc.ABC):
    """What a handler needs from its caller, apart from the route's parameters.

    The identity and the body are obtained on demand, so that a handler can reject a client before it waits
    for the body.

    Attributes:
        headers: Preconditions and other options, keyed by case-insensitive header names.
        client_ip: The client's address, or an empty string if it is unknown.
        service_access: The service permissions to apply to listings, if they are enforced.
    """

    def __init__(self, context: ApiContext, headers: Mapping[str, str], client_ip: str) -> None:
        self.context = context
        self.headers = headers
        self.client_ip = client_ip
        self.service_access: ServiceAccess | None = None

    @property
    def http(self) -> web.Request:
        """The underlying request. Use it only for long polls, streaming, and other features of HTTP."""
        raise NotImplementedError("this operation is available only over HTTP")

    @abc.abstractmethod
    async def authenticate(self) -> ClientIdentity:
        """Return the client's identity, and make it the ``CURRENT_IDENTITY``."""

    @abc.abstractmethod
    async def read_body(self, limit: int = MAX_BODY_BYTES) -> bytes:
        """Return the body. Raise the error from `make_large_body_error` if it exceeds ``limit`` bytes."""

    async def identify_reader(self) -> ClientIdentity:
        """Return the client's identity for filtering a response. Treat invalid credentials as anonymous."""
        try:
            return await self.authenticate()
        except Problem:
            return ANONYMOUS_CLIENT

    async def can_see_authors(self) -> bool:
        """Return whether the response can include usernames."""
        return can_see_authors(await self.identify_reader())

    async def make_redactor(self) -> Redactor:
        """Return a function that removes the secret metadata that this client is not allowed to see."""
        return functools.partial(self.context.service_access.redact, await self.identify_reader())

    async def check_namespace_known(self, namespace: str, identity: ClientIdentity) -> None:
        """Reject an authorized write if its namespace appears to be misspelled.

        The operator and the bridge are exempt, because they copy their namespaces from another system.
        """
        known = self.context.known_namespaces
        is_exempt = identity.role in {Role.OPERATOR, Role.BRIDGE} or NEW_NAMESPACE_HEADER in self.headers
        if known.get_kube_api() is None or is_exempt:
            return
        if problem := await known.find_problem(namespace, identity):
            raise problem

    async def read_limited(self, limit: int, rule: str) -> bytes:
        """Read the body like `read_body`. If it is too large, cite the size limit ``rule`` in the error."""
        try:
            return await self.read_body(limit)
        except Problem as problem:
            if problem.code == "too_large" and rule:
                raise request_too_large(rule, problem.accepted) from None
            raise

    async def read_json[T](self, type_: type[T]) -> T:
        return decode_json_body(await self.read_limited(MAX_BODY_BYTES, describe_limits(type_)), type_)


def describe_limits(type_: Any) -> str:
    """Describe the size limits of a request body's large fields, for use in an error message."""
    return ", and ".join(_FIELD_LIMITS[name] for name in type_.__struct_fields__ if name in _FIELD_LIMITS)


def make_large_body_error(limit: int) -> Problem:
    return Problem(
        "too_large",
        f"the request body exceeds the limit of {limit} bytes",
        field="body",
        accepted=f"at most {limit} bytes",
    )


def decode_json_body[T](data: bytes, type_: type[T]) -> T:
    if not data:
        raise Problem("bad_value", "the request body is empty", field="body", accepted="a JSON object")
    try:
        # Some Windows programs add a byte order mark to the files that they save.
        return msgspec.json.decode(data.removeprefix(codecs.BOM_UTF8), type=type_)
    except (msgspec.ValidationError, msgspec.DecodeError) as error:
        raise problem_from_validation(error, type_) from None
    except UnicodeDecodeError, RecursionError:
        raise Problem(
            "bad_value",
            "the request body is not valid UTF-8 or is nested too deeply",
            field="body",
            accepted="a JSON object",
        ) from None
