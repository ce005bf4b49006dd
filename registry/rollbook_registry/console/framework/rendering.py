"""Renders templates and provides the filters and URL builders that they use.

Every page is sent with a Content-Security-Policy that allows only the registry's own static files, so
templates cannot use inline scripts or styles.
"""

import hashlib
import re
import time
import zlib
from collections.abc import Iterable, Mapping
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import jinja2
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey, format_url_host, parse_instance_key
from rollbook.phrases import Phrase
from rollbook_common.api.config_delivery import describe_state
from rollbook_common.api.event_wording import HORIZON_TEXTS
from rollbook_common.api.failures import POD_PROBLEMS
from rollbook_common.api.namespace_titles import find_intended_namespaces
from rollbook_common.api.store_failures import get_store_advice
from rollbook_common.api.timeline import SUSPECT_SECONDS
from rollbook_registry.api.serving.middleware import CONTEXT_KEY
from rollbook_registry.auth.core.grant_evaluation import describe_grant_source
from rollbook_registry.auth.core.identity import ClientIdentity, format_author
from rollbook_registry.configs.parse_and_diff_queue import run_by_size
from rollbook_registry.console.framework.namespace_switcher import NamespaceSwitcher
from rollbook_registry.console.framework.page_types import PageRequest
from rollbook_registry.console.text.api_codes import translate_code
from rollbook_registry.console.text.translation import (
    LANGUAGE,
    LANGUAGES,
    capitalize_first,
    format_quantity,
    gettext,
    ngettext,
    translate,
)
from rollbook_registry.console.views.code_examples import make_config_examples, make_service_examples
from rollbook_registry.console.views.config_text import DiffLine
from rollbook_registry.console.views.event_texts import describe_burst, describe_entry, row_tone

STATIC_DIRECTORY: Final = Path(__file__).parents[1] / "static"
TEMPLATE_DIRECTORY: Final = Path(__file__).parents[1] / "templates"

CONTENT_TYPES: Final = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

SECURITY_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}

_PRODUCTION: Final = re.compile(
    r"(?<![a-z])(?<!pre.)(?<!non.)(prod|production|prd|live)(?![a-z])|(?<![预非])生产|正式|线上"
)
_NAMESPACE_COLORS: Final = 7
_SMALLEST_PERCENT: Final = 0.1

_MINUTE: Final = 60
_HOUR: Final = 3600
_DAY: Final = 86400


class StaticFile:
    def __init__(self, path: Path) -> None:
        self.content = path.read_bytes()
        self.content_type = CONTENT_TYPES[path.suffix]
        self.version = hashlib.sha256(self.content).hexdigest()[:12]


PAGE_NOTICE: Final = ContextVar("page_notice", default="")
"""The confirmation message from the viewer's previous action, shown at the top of the current page."""

REGISTRY_URL: Final = ContextVar("registry_url", default="")
"""The registry's base URL (scheme, host, and port) as seen by the viewer's browser."""

PAGE_URL: Final = ContextVar("page_url", default="")
"""The path and query of the current request. The viewer returns here after logging in."""

SWITCHER: Final[ContextVar[NamespaceSwitcher | None]] = ContextVar("switcher", default=None)
"""The namespace switcher of the current page, or ``None`` if the viewer cannot read anything."""


class Renderer:
    """Renders templates with autoescaping enabled.

    Every template receives ``view``, ``viewer``, ``now`` (Unix time), ``path``, ``notice``, ``switcher``,
    ``language``, ``page_url``, and ``url`` (the registry's base URL).
    """

    def __init__(self, **constants: object) -> None:
        """Set up the template environment, with ``constants`` as global variables."""
        self.static_files = {
            path.name: StaticFile(path) for path in STATIC_DIRECTORY.iterdir() if path.suffix in CONTENT_TYPES
        }
        self._environment = environment = jinja2.Environment(
            loader=jinja2.FileSystemLoader(TEMPLATE_DIRECTORY),
            autoescape=True,
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
            extensions=["jinja2.ext.i18n"],
        )
        # New-style gettext treats a message as HTML and escapes the values of its placeholders.
        environment.install_gettext_callables(gettext, ngettext, newstyle=True)  # type: ignore[attr-defined]
        environment.filters.update(
            address=format_address,
            ago=format_age,
            author=format_author,
            clock=format_clock_time,
            clock_of_day=format_clock_of_day,
            code=translate_code,
            duration=format_duration,
            gettext=gettext,
            grant_source=describe_grant_source,
            hint=format_hint,
            iso=format_iso_time,
            namespace_color=choose_namespace_color,
            namespace_title=format_namespace,
            number=format_number,
            percent=format_percent,
            plural=format_quantity,
            sentence=capitalize_first,
            translate=translate,
        )
        environment.globals.update(
            client_url=make_client_url,
            config_examples=make_config_examples,
            config_url=make_config_url,
            describe_delivery=describe_state,
            describe_burst=describe_burst,
            describe_entry=describe_entry,
            horizon_texts=HORIZON_TEXTS,
            pod_problems=POD_PROBLEMS,
            row_tone=row_tone,
            suspect_seconds=SUSPECT_SECONDS,
            current_namespace=_get_current_namespace,
            instance_url=make_instance_url,
            languages=LANGUAGES,
            node_url=make_node_url,
            service_examples=make_service_examples,
            service_url=make_service_url,
            spans_namespaces=_spans_namespaces,
            static=self._make_static_url,
            store_advice=get_store_advice,
            with_namespace=make_scoped_url,
            with_query=make_query_url,
            **constants,
        )

    def add_global(self, name: str, value: object) -> None:
        self._environment.globals[name] = value

    def compile_templates(self, *names: str) -> None:
        """Compile templates ahead of their first use. This is safe to call from another thread."""
        for name in names:
            self._environment.get_template(name)

    def render_page(
        self,
        template: str,
        view: object,
        *,
        viewer: ClientIdentity,
        path: str,
        status: int = 200,
        content: bytes = b"",
    ) -> web.Response:
        """Render a page. The template receives ``content`` as ``config_content``."""
        text = self._environment.get_template(template).render(
            view=view,
            viewer=viewer,
            now=time.time(),
            path=path,
            page_url=PAGE_URL.get(),
            notice=PAGE_NOTICE.get(),
            language=LANGUAGE.get(),
            switcher=SWITCHER.get(),
            url=REGISTRY_URL.get(),
            config_content=content.decode(errors="replace"),
        )
        return web.Response(
            status=status,
            text=text,
            content_type="text/html",
            charset="utf-8",
            headers=SECURITY_HEADERS | {"Cache-Control": "no-store"},
        )

    def render_for(
        self,
        request: PageRequest,
        template: str,
        view: object,
        *,
        path: str = "",
        problem: Problem | None = None,
        content: bytes = b"",
    ) -> web.Response:
        """Render a page with the status of ``problem``. ``path`` defaults to the request's path."""
        path, status = path or request.http.path, problem.status if problem is not None else 200
        return self.render_page(
            template, view, viewer=request.viewer, path=path, status=status, content=content
        )

    async def render_large_page(
        self,
        request: PageRequest,
        template: str,
        view: object,
        *,
        diff: Iterable[DiffLine] = (),
        **options: Any,
    ) -> web.Response:
        """Call `render_page` in a thread, because thousands of lines would block the event loop.

        ``diff`` contains the diff lines that the view shows. The view must not refer to anything that the
        event loop can modify in the meantime.
        """
        context = copy_context()
        size = len(options.get("content", b"")) + sum(len(line.text) for line in diff)
        return await run_by_size(
            size, lambda: context.run(self.render_for, request, template, view, **options)
        )

    def _make_static_url(self, name: str) -> str:
        return f"/console/static/{name}?v={self.static_files[name].version}"


def _spans_namespaces() -> bool:
    switcher = SWITCHER.get()
    return switcher is not None and not switcher.current and len(switcher.choices) > 1


def reject_namespace_title(name: str, field: str) -> None:
    """Raise ``bad_value`` if the viewer has entered the title of a namespace instead of its ID."""
    switcher = SWITCHER.get()
    if switcher is not None and (found := find_intended_namespaces(name, switcher.plain_titles)):
        detail = Phrase(
            "the name %(name)s is the title of a namespace, not its ID. Enter %(ids)s instead",
            name=name,
            ids=", ".join(found),
        )
        raise Problem("bad_value", detail, field=field)


async def reject_unintended_title(request: PageRequest, name: str, field: str) -> None:
    """Like `reject_namespace_title`, but accept the name if pods read the namespace with that ID."""
    try:
        reject_namespace_title(name, field)
    except Problem:
        if not await request.http.app[CONTEXT_KEY].known_namespaces.is_preferred(name, request.viewer):
            raise


def format_namespace(namespace: str) -> str:
    """Return a namespace's title, or its ID if it has no title."""
    switcher = SWITCHER.get()
    return switcher.titles.get(namespace, namespace) if switcher is not None else namespace


def choose_namespace_color(namespace: str) -> str:
    """Return the CSS class of a namespace. Red is reserved, so that nothing else can look like production."""
    name = format_namespace(namespace).lower()
    is_production = _PRODUCTION.search(name) or _PRODUCTION.search(namespace.lower())
    return "ns-production" if is_production else f"ns-{zlib.crc32(name.encode()) % _NAMESPACE_COLORS}"


def _get_current_namespace() -> str:
    switcher = SWITCHER.get()
    return switcher.current if switcher is not None else ""


def format_config_key(key: ConfigKey) -> str:
    """Format a configuration's full name with the title of its namespace."""
    return str(key._replace(namespace=format_namespace(key.namespace)))


def format_duration(seconds: float) -> str:
    """Format a duration using at most two adjacent units, as in ``2 h 5 min``."""
    if seconds < 1:
        return gettext("less than 1 s")
    whole = int(seconds)
    for unit, name, smaller, smaller_name in (
        (_DAY, gettext("d"), _HOUR, gettext("h")),
        (_HOUR, gettext("h"), _MINUTE, gettext("min")),
        (_MINUTE, gettext("min"), 1, gettext("s")),
    ):
        if whole >= unit:
            rest = whole % unit // smaller
            return f"{whole // unit} {name} {rest} {smaller_name}" if rest else f"{whole // unit} {name}"
    return f"{whole} " + gettext("s")


def format_age(at: float, now: float) -> str:
    seconds = now - at
    return (
        gettext("just now") if seconds < 1 else gettext("%(duration)s ago", duration=format_duration(seconds))
    )


def format_clock_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def format_clock_of_day(at: float, now: float) -> str:
    """Format a timestamp, omitting the date if it is today."""
    text = format_clock_time(at)
    return text.removeprefix(f"{format_clock_time(now).partition(' ')[0]} ")


def format_iso_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds")


def format_number(value: float) -> str:
    """Format a number with thousands separators and no trailing zeros after the decimal point."""
    return f"{value:,.0f}" if value == int(value) else f"{value:,}"


def format_percent(share: float) -> str:
    percent = 100 * share
    if 0 < percent < _SMALLEST_PERCENT:
        return f"<{_SMALLEST_PERCENT}%"
    return f"{percent:.1f}%" if 0 < percent < 10 and percent != int(percent) else f"{percent:.0f}%"  # noqa: PLR2004


def format_address(instance_key: str) -> str:
    parts = parse_instance_key(instance_key)
    return f"{format_url_host(parts.ip)}:{parts.port}"


def format_hint(problem: Problem) -> str:
    """Return the values that an error accepts, unless they are meant for API clients, as an ETag is."""
    is_for_people = problem.code == "bad_value" and isinstance(problem.accepted_phrase, Phrase)
    return translate(problem.accepted_phrase) if problem.hint and is_for_people else ""


def make_service_url(key: ServiceKey) -> str:
    return "/console/services/" + "/".join(quote(part, safe="") for part in key)


def make_instance_url(key: ServiceKey, instance: str) -> str:
    return f"{make_service_url(key)}/instances/{quote(instance, safe='')}"


def make_client_url(ip: str) -> str:
    return f"/console/clients/{quote(ip, safe='')}"


def make_node_url(node: str) -> str:
    return f"/console/nodes/{quote(node, safe='')}"


def make_config_url(key: ConfigKey) -> str:
    return "/console/configs/" + "/".join(quote(part, safe="") for part in key)


def make_query_url(path: str, query: Mapping[str, object], **changes: object) -> str:
    """Build a URL from a path and a query with ``changes`` applied, omitting empty parameters."""
    pairs = {name: value for name, value in {**query, **changes}.items() if value not in {"", None}}
    return f"{path}?{urlencode(pairs)}" if pairs else path


def make_scoped_url(path: str, query: Mapping[str, object] | None = None, **changes: object) -> str:
    """Like `make_query_url`, but always name a namespace, which defaults to that of the current page.

    An empty value selects all namespaces. Without the parameter, the link would follow the cookie, which
    another tab may have changed.
    """
    pairs = {"namespace": _get_current_namespace(), **(query or {}), **changes}
    url = make_query_url(path, pairs)
    if pairs["namespace"]:
        return url
    return f"{url}&namespace=" if "?" in url else f"{url}?namespace="
