"""The route and request types shared by all console pages."""

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.naming.model.service_filter import ServiceFilter

_PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")

MAX_PAGE_NUMBER: Final = 1_000_000

FIELDS_KEY: Final[web.RequestKey[Mapping[str, str]]] = web.RequestKey("fields")
"""The fields of a URL-encoded form, once it has been read."""


@dataclass(frozen=True, kw_only=True)
class PageRequest:
    """An authenticated request that has been matched to a page.

    Attributes:
        http: The underlying aiohttp request.
        path: The URL-decoded path parameters.
        viewer: The identity of the person viewing the page.
        can_read: The filter for the services that the viewer can read.
        namespace: The namespace in the query, or else the one in the switcher. Empty for all namespaces.
    """

    http: web.Request
    path: Mapping[str, str]
    viewer: ClientIdentity
    can_read: ServiceFilter
    namespace: str = ""

    def get_text(self, name: str, default: str = "") -> str:
        """Return a query parameter with surrounding whitespace removed."""
        return self.http.query.get(name, default).strip()

    def get_choice(self, name: str, choices: tuple[str, ...]) -> str:
        """Return a query parameter that must be one of ``choices``. The first choice is the default."""
        text = self.get_text(name) or choices[0]
        if text not in choices:
            raise bad_value(
                name, text, Phrase("one of %(choices)s", choices=", ".join(filter(None, choices)))
            )
        return text

    def get_page_number(self) -> int:
        text = self.get_text("page") or "1"
        if not (text.isascii() and text.isdigit() and 1 <= int(text[:9]) <= MAX_PAGE_NUMBER):
            accepted = Phrase(
                "an integer between %(minimum)s and %(limit)s", minimum=1, limit=MAX_PAGE_NUMBER
            )
            raise bad_value("page", text, accepted)
        return int(text)


@dataclass(frozen=True)
class Page:
    """A console route. A ``GET`` route also handles ``HEAD`` requests.

    Attributes:
        path: The path pattern, which may contain parameters, as in ``/console/services/{service}``.
        open_to_all: Whether the page is available without logging in, even if reads require a login.
        show_form: Renders the form that leads to this page, if the page rejects what was entered there.
    """

    method: str
    path: str
    handler: Callable[[PageRequest], Awaitable[web.StreamResponse]]
    open_to_all: bool = False
    show_form: Callable[[PageRequest, Problem], Awaitable[web.Response]] | None = None

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(_PATH_PARAMETER.sub(r"(?P<\1>[^/]+)", self.path))

    def match_path(self, raw_path: str) -> dict[str, str] | None:
        """Return the decoded parameters of a URL-encoded path, or ``None`` if it does not match."""
        found = self._pattern.fullmatch(raw_path)
        return None if found is None else {name: unquote(text) for name, text in found.groupdict().items()}
