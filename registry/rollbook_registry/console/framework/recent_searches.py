"""Keeps search terms, which can be passwords, out of URLs and therefore out of access logs.

The term is stored in a short-lived cookie, and the URL of the results page only refers to it. Unlike the
response to a POST, that page works with the browser's reload and back buttons, on any replica.
"""

import secrets
from typing import Final
from urllib.parse import parse_qsl, quote

from aiohttp import web

from rollbook.errors import bad_size
from rollbook.phrases import Phrase
from rollbook_registry.console.framework.forms import read_form
from rollbook_registry.console.framework.page_types import PageRequest
from rollbook_registry.console.framework.sessions_and_csrf import SEARCH_COOKIE, SEARCH_PATH, get_scheme

_MAX_BYTES: Final = 3000


async def start_search(request: PageRequest) -> web.Response:
    text, name = quote((await read_form(request.http)).get_text("q")), secrets.token_hex(4)
    if len(text) > _MAX_BYTES:
        accepted = Phrase("at most %(limit)s bytes after URL encoding", limit=_MAX_BYTES)
        raise bad_size("q", Phrase("%(size)s bytes", size=len(text)), accepted)
    # Keep as many complete earlier entries as fit.
    earlier = request.http.cookies.get(SEARCH_COOKIE, "")[: _MAX_BYTES - len(text)].rpartition("&")[0]
    response = web.Response(status=303, headers={"Location": f"{SEARCH_PATH}?id={name}"})
    value, secure = (
        f"{name}={text}&{quote(earlier, safe='%&=/', errors='replace')}&",
        get_scheme(request.http) == "https",
    )
    response.set_cookie(
        SEARCH_COOKIE, value, path=SEARCH_PATH, max_age=900, httponly=True, samesite="Lax", secure=secure
    )
    return response


def get_search_text(request: PageRequest) -> str:
    searches = dict(parse_qsl(request.http.cookies.get(SEARCH_COOKIE, "")))
    return request.get_text("q") or searches.get(request.get_text("id"), "")
