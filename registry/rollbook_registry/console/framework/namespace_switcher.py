"""Determines which namespace the console is scoped to, and which namespaces the viewer can switch to.

The ``namespace`` query parameter of a top-level page selects a namespace, so links can be shared, and a
cookie carries the choice to other pages. An empty value selects all namespaces.
"""

from collections import Counter
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, urlencode

from aiohttp import web

from rollbook_registry.api.serving.readable_namespaces import find_readable_namespaces
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter

NAMESPACE_COOKIE: Final = "rollbook-namespace"
REFRESH_HEADER: Final = "Rollbook-Namespace"
"""Sent by live updates, so that an open tab neither follows nor overwrites a choice made in another tab."""

_SECTIONS: Final = (
    "timeline",
    "services",
    "configs",
    "search",
    "nodes",
    "namespaces",
    "users",
    "roles",
    "account",
)
_TOP_LEVEL_PATHS: Final = {"/", "/console", *(f"/console/{section}" for section in _SECTIONS)}


class NamespaceSwitcher(NamedTuple):
    """The state of the switcher.

    Attributes:
        current: The selected namespace, or an empty string for all namespaces.
        titles: The display name of each namespace that has a title, by namespace ID.
        plain_titles: The title of every choice as it was entered, or an empty string if it has none.
        down: The number of services that are down in each namespace.
        link: A URL prefix. Appending a namespace produces the link that selects it.
        is_new: Whether this request selected the namespace, so that the cookie must be updated.
    """

    current: str
    choices: list[str]
    titles: dict[str, str]
    plain_titles: dict[str, str]
    down: Counter[str]
    link: str
    is_new: bool

    def search_namespaces(self, text: str) -> list[str]:
        """Return the namespaces whose ID or title contains the text, in any case, exact matches first."""
        wanted = text.lower()
        found = [n for n in self.choices if wanted in n.lower() or wanted in self.titles.get(n, "").lower()]
        return sorted(found, key=lambda n: wanted not in {n.lower(), self.titles.get(n, "").lower()})

    def remember_choice(self, response: web.StreamResponse) -> None:
        if self.is_new:
            response.set_cookie(NAMESPACE_COOKIE, quote(self.current), httponly=True, samesite="Lax")


def _make_titles(catalog: Catalog, namespaces: set[str]) -> dict[str, str]:
    """Return the titles by ID, appending the ID to any title that could also refer to another namespace."""
    records = {name: r for name, r in catalog.durable_records.namespaces.items() if name in namespaces}
    titles = {name: title for name, r in records.items() if (title := r.title.strip()) not in {"", name}}
    uses = Counter([*titles.values(), *namespaces])
    return {name: title if uses[title] == 1 else f"{title} ({name})" for name, title in titles.items()}


async def build_switcher(
    context: ConsoleContext, request: web.Request, viewer: ClientIdentity, can_read: ServiceFilter
) -> NamespaceSwitcher:
    registry = context.registry
    choices = await find_readable_namespaces(
        registry.catalog, context.service_access, context.configs, viewer
    )
    down = Counter(outage.namespace for outage in registry.outages.list_outages(can_read))
    choices.update(down)
    if request.path in _TOP_LEVEL_PATHS:
        path, query = request.path, dict(request.query)
    else:
        # Other pages show a single item, so switching leads to a related list that any viewer can open.
        section = request.path.split("/")[2]
        path = next((f"/console/{kind}s" for kind in ("config", "service") if kind in section), "/console")
        query = {}
    chosen = query.pop("namespace", None)
    if request.path.startswith("/console/configs/") and request.query.get("from_namespace"):
        # A promotion changes its target, so the header must not keep showing the source.
        target = request.path.split("/")[3]
        chosen = target if target in choices else None
    query.pop("page", None)
    is_refresh = REFRESH_HEADER in request.headers
    if chosen is not None:
        current = chosen.strip()
    else:
        current = unquote(request.headers.get(REFRESH_HEADER, request.cookies.get(NAMESPACE_COOKIE, "")))
        current = current if current in choices else ""
    titles, records = _make_titles(registry.catalog, choices), registry.catalog.durable_records.namespaces
    return NamespaceSwitcher(
        current=current,
        choices=sorted(choices, key=lambda name: ((titles.get(name) or name).lower(), name)),
        titles=titles,
        plain_titles={name: records[name].title if name in records else "" for name in choices},
        down=down,
        link=f"{path}?{urlencode({**query, 'namespace': ''})}",
        is_new=chosen is not None and not is_refresh and (not current or current in choices),
    )
