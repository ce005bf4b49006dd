"""The read-only configuration pages: list, details and history, diffs, comparisons, and downloads."""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, quote_plus

from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.config_responses import ProposalInfo
from rollbook.model.configs import CONFIG_TYPES, MAX_GRAY_IPS, ConfigKey, make_config_key
from rollbook.model.identifiers import check_config_group, check_data_id, check_namespace
from rollbook.patterns import WILDCARD, compile_wildcards
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.program.pacing import paced, run_paced, select_paced
from rollbook_common.program.pausable_computations import sort_in_steps
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.api.http.configs.history_and_gray_releases import ConfigVersionsApi
from rollbook_registry.api.nacos.http.configs.zip_exports import (
    ConfigExporter,
    Export,
    describe_gray_releases,
    describe_omissions,
)
from rollbook_registry.auth.core.config_access import PROPOSE, READ, WRITE
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, VersionKey, check_gray_name
from rollbook_registry.configs.core.search import ConfigFilter, make_name_pattern
from rollbook_registry.configs.gray_and_corrupted_search import search_gray_releases
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.configs.key_comparison import MAX_DIFFERENCES, KeyComparison, compare_keys
from rollbook_registry.console.configs.variants_and_authors import describe_changed_details, name_author
from rollbook_registry.console.framework.allowed_actions import find_refusal
from rollbook_registry.console.framework.api_calls import ApiCaller, make_config_call
from rollbook_registry.console.framework.context import ConsoleContext
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import (
    SECURITY_HEADERS,
    Renderer,
    format_config_key,
    format_namespace,
    make_config_url,
)
from rollbook_registry.console.framework.sessions_and_csrf import BrowserSessions
from rollbook_registry.console.text.line_changes import mark_values
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.config_clients import ClientGroup, group_clients
from rollbook_registry.console.views.config_text import (
    DiffLine,
    Listing,
    compare_texts,
    describe_hidden_characters,
    make_listing,
)
from rollbook_registry.console.views.service_list import PageNumbers, paginate
from rollbook_registry.incidents.core.reports import UsageQuestion, UsageReport

CONFIGS_PATH: Final = "/console/configs"
CONFIG_PATH: Final = f"{CONFIGS_PATH}/{{namespace}}/{{group}}/{{data_id}}"

CONFIGS_PER_PAGE: Final = 40
_DIFF_FIELDS: Final = ("from", "to", "from_namespace", "from_group", "from_data_id")
_MAX_ENCODED_NAME_LENGTH: Final = 100
_MAX_VERSION_DIGITS: Final = 15
"""Kept below `MAX_WRITES` so that a full page can be deleted in one transaction."""

ROWS_PER_PAGE: Final = 100
"""The page size of a history or a comparison, either of which can have thousands of rows."""

MAX_DIFFERENCES_PER_ROW: Final = 10
"""Maximum number of keys to list for each configuration in a comparison of namespaces."""

DELETED: Final = "deleted"
GRAY: Final = "gray"
UNWATCHED: Final = "unwatched"
FILTERS: Final = ("q", "namespace", "group", "type", "tags", "app", "text", "state", "sort")
_SORT_KEYS: Final[dict[str, Callable[[StoredConfig], Any] | None]] = {
    "": None,
    "changed": lambda config: -config.record.changed_at,
    "type": lambda config: (config.record.type, config.key),
}
SORT_CHOICES: Final = tuple(_SORT_KEYS)


class ConfigListing(NamedTuple):
    """The data for the configuration list. ``query`` holds the filters as raw URL parameters.

    Attributes:
        gray: The names of each row's gray releases.
        writable: The rows that the viewer can change.
        can_create: Whether the viewer can publish anything in the selected namespace.
        can_propose: Whether the viewer can propose anything in the selected namespace.
        can_copy: Whether the viewer can publish anything in any namespace.
    """

    query: dict[str, str]
    namespaces: list[str]
    types: tuple[str, ...]
    rows: list[StoredConfig]
    pages: PageNumbers
    gray: dict[ConfigKey, list[str]]
    writable: set[ConfigKey]
    can_create: bool
    can_propose: bool
    can_copy: bool
    has_access: bool
    unwatched: set[ConfigKey]
    silent_replicas: list[int]
    proposals: dict[ConfigKey, ProposalInfo]
    selected: list[str]
    target: str
    problem: Problem | None


class ConfigView(NamedTuple):
    """The data for a configuration page.

    Attributes:
        shown: The variant whose content is displayed: ``config``, one of ``gray``, or an earlier version.
        ended: The requested gray release, if it no longer exists.
        record: The latest record, which may be a deletion. ``None`` if there are only gray releases.
        previous: The number of the latest earlier version that has content, or 0.
        clients: The API response that reports which version each client has.
        refusal: The reason why the viewer is not allowed to change the configuration.
    """

    key: ConfigKey
    config: StoredConfig | None
    shown: StoredConfig | None
    listing: Listing
    ended: str
    query: dict[str, str]
    notes: list[str]
    record: ConfigRecord | None
    history: Sequence[ConfigRecord]
    history_pages: PageNumbers
    previous: int
    gray: list[StoredConfig]
    clients: dict[str, Any]
    client_groups: list[ClientGroup]
    refusal: Problem | None
    can_propose: bool
    proposal: ConfigRecord | None

    def __repr__(self) -> str:
        return f"ConfigView({self.key})"  # the content may contain secrets


class DiffView(NamedTuple):
    """The data for a diff. ``other`` is the configuration on the old side, which is often ``key`` itself."""

    other: ConfigKey
    key: ConfigKey
    old: str
    new: str
    lines: list[DiffLine]
    query: dict[str, str]
    keys: KeyComparison | None
    can_promote: bool
    is_promotion: bool
    details: str = ""
    problem: Problem | None = None


class NamespaceComparison(NamedTuple):
    """The configurations that differ between two namespaces or exist in only one of them."""

    old: str
    new: str
    namespaces: list[str]
    only_old: list[ConfigKey]
    only_new: list[ConfigKey]
    different: list[ConfigKey]
    unreadable: list[ConfigKey]
    equal: int
    pages: PageNumbers
    can_write: Callable[[ConfigKey], bool]
    keys: dict[ConfigKey, KeyComparison | None]
    details: dict[ConfigKey, str]

    def needs_attention(self, key: ConfigKey) -> bool:
        comparison = self.keys.get(key)
        return comparison is not None and comparison.needs_attention

    def list_sections(self) -> Iterator[tuple[str, list[ConfigKey]]]:
        """Yield the title and the rows of each section that appears on the current page."""
        start, end = self.pages.first - 1, self.pages.last
        for title, keys in (
            (gettext("Different"), self.different),
            (gettext("Only in %(old)s", old=format_namespace(self.old)), self.only_old),
            (gettext("Only in %(new)s", new=format_namespace(self.new)), self.only_new),
            (gettext("Not compared"), self.unreadable),
        ):
            if shown := keys[max(0, start) : max(0, end)]:
                yield title, sorted(shown, key=lambda key: not self.needs_attention(key))
            start, end = start - len(keys), end - len(keys)


class ConfigFormContext(NamedTuple):
    center: ConfigCenter
    renderer: Renderer
    sessions: BrowserSessions
    api: ApiCaller


class ConfigPages:
    def __init__(self, context: ConsoleContext, renderer: Renderer, api: ApiCaller) -> None:
        self._context = context
        self._center = center = context.configs
        self._renderer = renderer
        renderer.add_global("name_author", lambda record, viewer: name_author(self._center, record, viewer))
        renderer.add_global("present_record", center.present_record)
        renderer.add_global("shorten_name", shorten_name)
        renderer.add_global("mark_values", mark_values)
        self._api = api
        self._diffs = RequestQueue("diffs")
        self._listings = RequestQueue("requests for configuration pages")
        self._versions = ConfigVersionsApi(center)
        self._exporter = ConfigExporter()

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", CONFIGS_PATH, self.show_configs),
            Page("GET", f"{CONFIGS_PATH}/compare", self.compare_namespaces),
            Page("GET", f"{CONFIGS_PATH}/export", self.export_configs),
            Page("GET", CONFIG_PATH, self.show_config),
            Page("GET", f"{CONFIG_PATH}/text", self.send_text),
            Page("GET", f"{CONFIG_PATH}/diff", self.show_diff, show_form=self._show_diff_form),
        ]

    async def _find_configs(
        self, request: PageRequest, *, with_gray: bool = False
    ) -> tuple[dict[str, str], list[StoredConfig]]:
        self._center.check_enabled()
        query = {name: request.get_text(name) for name in FILTERS} | {"namespace": request.namespace}
        request.get_choice("type", ("", *CONFIG_TYPES))
        wanted = _make_filter(query)
        state = request.get_choice("state", ("", DELETED, GRAY, UNWATCHED))
        if state == DELETED:
            await self._center.confirm_current()
            found = await self._center.search_deleted(wanted, request.viewer)
        else:
            found = await self._center.search_configs(wanted, request.viewer)
            grays = await search_gray_releases(self._center, wanted, request.viewer)
            if state == GRAY:
                keys = {gray.key.config for gray in grays}
                found = await select_paced(found, lambda config: config.key.config in keys)
            if state == UNWATCHED:
                watched = set((await self._ask_for_watched()).watched)
                found = await select_paced(found, lambda config: config.key.config not in watched)
                grays = [gray for gray in grays if gray.key.config not in watched]
            # A configuration can consist of nothing but gray releases.
            find = self._center.catalog.find_record
            if with_gray and (
                only := [g for g in grays if not (r := find(VersionKey(g.key.config))) or r.is_deleted]
            ):
                found = await run_paced(sort_in_steps(found + only, lambda config: config.key))
        if sort_key := _SORT_KEYS[request.get_choice("sort", SORT_CHOICES)]:
            found.sort(key=sort_key)
        return query, found

    async def _ask_for_watched(self) -> UsageReport:
        return await self._context.usage.ask_replicas(self._context.replication, UsageQuestion(watched=True))

    async def export_configs(self, request: PageRequest) -> web.StreamResponse:
        """Send the selected configurations, or all that match the filters, as a zip file.

        The archive format does not record namespaces, so an export is limited to a single namespace.
        """
        return await self._exporter.send_export(request.http, partial(self._select_export, request))

    async def _select_export(self, request: PageRequest) -> Export:
        if "config" in request.http.query:
            found = await find_selected(self._center, request)
            namespaces = {config.key.config.namespace for config in found}
            namespace = namespaces.pop() if len(namespaces) == 1 else ""
            warnings = describe_gray_releases(self._center, found)
        else:
            query, found = await self._find_configs(request)
            if not found:
                self._center.access.check_reads_any(request.viewer)
            namespace = query["namespace"]
            warnings = await describe_omissions(self._center, _make_filter(query), request.viewer)
        if not namespace:
            raise bad_value(
                "namespace", "", Phrase("a single namespace, because an export cannot span namespaces")
            )
        headers = _make_download_headers(f"configs-{namespace}.zip", "application/zip")
        return Export(found, warnings, headers, has_origins=True)

    async def show_configs(self, request: PageRequest, problem: Problem | None = None) -> web.Response:
        query, found = await self._find_configs(request, with_gray=True)
        if not found and request.viewer.role in ANONYMOUS_ROLES:
            self._center.access.check_reads_any(request.viewer)  # leads to the login page
        pages = paginate(len(found), page=request.get_page_number(), size=CONFIGS_PER_PAGE)
        center, keys = self._center, [config.key.config for config in found[pages.slice()]]
        grants = [grant for grant, _ in center.access.list_grants(request.viewer)]
        here = [
            g for g in grants if not request.namespace or compile_wildcards(g.namespace)(request.namespace)
        ]
        proposals = center.proposals.list_readable(request.viewer, request.namespace or None)
        usage = await self._ask_for_watched()
        view = ConfigListing(
            query,
            sorted(await self._center.count_readable(request.viewer)),
            CONFIG_TYPES,
            found[pages.slice()],
            pages,
            gray={key: [gray.key.gray for gray in center.catalog.gray_versions(key)] for key in keys},
            writable={key for key in keys if _can_change(center, request, key)},
            can_create=any(grant.allows(WRITE) for grant in here),
            can_propose=any(grant.allows(PROPOSE) for grant in here),
            can_copy=any(grant.allows(WRITE) for grant in grants),
            has_access=bool(grants),
            unwatched=set(keys).difference(usage.watched),
            silent_replicas=usage.silent_replicas,
            proposals={ConfigKey(one.namespace, one.group, one.data_id): one for one in proposals},
            selected=request.http.query.getall("config", []),
            target=request.get_text("to"),
            problem=problem,
        )
        return self._renderer.render_for(request, "configs.html", view)

    async def show_config(self, request: PageRequest) -> web.Response:
        key = await authorize_viewer(self._center, request, get_config_key(request))
        catalog = self._center.catalog
        record, gray = catalog.find_record(VersionKey(key)), catalog.gray_versions(key)
        if record is None and not gray:
            if key in catalog.proposals:
                return web.Response(status=303, headers={"Location": f"{make_config_url(key)}/proposal"})
            raise Problem("not_found", Phrase("configuration %(key)s not found", key=key))
        config = catalog.find_version(VersionKey(key))
        history = catalog.history(VersionKey(key))
        variant = check_gray_name(request.get_text("variant") or FORMAL, "variant")
        requested = await self._find_requested(request, VersionKey(key, variant))
        shown = requested or config or next(iter(gray), None)
        listing = Listing(b"", None, "")
        if shown is not None:
            config_type = select_format(key.data_id, catalog.find_type(shown))
            async with self._listings.take_turn():
                listing = await run_by_size(
                    len(shown.content),
                    make_listing,
                    shown.content,
                    config_type,
                    reveal=reveals_secrets(request),
                )
        clients = await fetch_clients(self._api, request, key, size=MAX_GRAY_IPS)
        pages = paginate(len(history), page=request.get_page_number(), size=ROWS_PER_PAGE)
        view = ConfigView(
            key=key,
            config=config,
            shown=shown,
            listing=listing,
            ended=variant if requested is None and variant != FORMAL else "",
            query={name: request.get_text(name) for name in ("variant", "version", "reveal")},
            notes=describe_hidden_characters(shown.content) if shown is not None else [],
            record=record,
            history=history[pages.slice()],
            history_pages=pages,
            previous=next((old.version for old in history if not old.is_deleted), 0),
            gray=gray,
            clients=clients,
            client_groups=group_clients(clients["clients"]),
            refusal=find_write_refusal(self._center, request, key),
            can_propose=self._center.access.can_access(request.viewer, key, PROPOSE),
            proposal=catalog.proposals.get(key),
        )
        return await self._renderer.render_large_page(request, "config.html", view, content=listing.content)

    async def _find_requested(self, request: PageRequest, variant: VersionKey) -> StoredConfig | None:
        if number := request.get_text("version"):
            return await self._versions.find_side(variant.config, number, "version")
        return self._center.catalog.find_version(variant)

    async def send_text(self, request: PageRequest) -> web.Response:
        """Send the exact bytes of a configuration as a download."""
        key = await authorize_viewer(self._center, request, get_config_key(request))
        variant = check_gray_name(request.get_text("variant") or FORMAL, "variant")
        config = await self._find_requested(request, VersionKey(key, variant))
        if config is None:
            raise Problem("not_found", Phrase("configuration %(key)s not found", key=key))
        return web.Response(body=config.content, headers=_make_download_headers(key.data_id, "text/plain"))

    async def show_diff(self, request: PageRequest) -> web.Response:
        key = get_config_key(request)
        query = {name: text for name in _DIFF_FIELDS if (text := request.get_text(name))}
        other = get_source_key(request, key)
        await authorize_viewer(self._center, request, key)
        await self._center.authorize_reader(request.viewer, other)
        async with self._diffs.take_turn():
            old, new = await self._versions.find_sides(other, query.get("from", ""), key, query.get("to", ""))
            are_current = "from" not in query and "to" not in query
            is_promotion = are_current and other != key
            before, after = (new, old) if is_promotion else (old, new)  # show what the target would get
            lines = await compare_versions(self._center, request, before, after)
            keys, reveal = None, reveals_secrets(request)
            if other != key:
                keys = await compare_keys(self._center, old, new, limit=MAX_DIFFERENCES, reveal=reveal)
            sides = _name_side(old, other != key), _name_side(new, other != key)
            can_promote = are_current and _can_change(self._center, request, key, PROPOSE)
            details = describe_changed_details(before, after) if before.key.gray == after.key.gray else ""
            view = DiffView(other, key, *sides, lines, query, keys, can_promote, is_promotion, details)
            if request.get_text("selected") == "none":  # The editor has returned an empty selection.
                view = view._replace(problem=Problem("bad_value", Phrase("select at least one difference")))
            return await self._renderer.render_large_page(request, "config_diff.html", view, diff=lines)

    async def _show_diff_form(self, request: PageRequest, problem: Problem) -> web.Response:
        key = get_config_key(request)
        query = {name: text for name in _DIFF_FIELDS if (text := request.get_text(name))}
        view = DiffView(key, key, "", "", [], query, None, can_promote=False, is_promotion=False)
        return self._renderer.render_for(request, "config_diff.html", view._replace(problem=problem))

    async def compare_namespaces(self, request: PageRequest) -> web.Response:
        self._center.check_enabled()
        old, new = (
            check_namespace(request.get_text(name), name) if request.get_text(name) else ""
            for name in ("from", "to")
        )
        before, after = [
            await self._center.search_configs(ConfigFilter(namespace=namespace), request.viewer)
            if namespace
            else []
            for namespace in (old, new)
        ]
        # Avoid set operations, which would discard the order and make sorting expensive.
        old_configs = {config.key.config[1:]: config async for config in paced(before)}
        new_names = {config.key.config[1:] async for config in paced(after)}
        only_old, only_new, unreadable = list[ConfigKey](), list[ConfigKey](), list[ConfigKey]()

        def add_unmatched(key: ConfigKey, other: str, missing: list[ConfigKey]) -> None:
            # Check only the permission, so that the page does not reveal whether a counterpart exists.
            is_known = self._center.access.can_read(request.viewer, key._replace(namespace=other))
            (missing if is_known else unreadable).append(key)

        async for config in paced(before):
            if config.key.config[1:] not in new_names:
                add_unmatched(config.key.config, new, only_old)
        different, equal = {}, 0
        async for config in paced(after):
            counterpart = old_configs.get(config.key.config[1:])
            if counterpart is None:
                add_unmatched(config.key.config, old, only_new)
            elif counterpart.record.md5 != config.record.md5 or describe_changed_details(config, counterpart):
                different[config.key.config] = counterpart, config
            else:
                equal += 1
        total = len(unreadable) + len(only_old) + len(only_new) + len(different)
        view = NamespaceComparison(
            old=old,
            new=new,
            namespaces=sorted(await self._center.count_readable(request.viewer)),
            only_old=await run_paced(sort_in_steps(only_old)),
            only_new=await run_paced(sort_in_steps(only_new)),
            different=await run_paced(sort_in_steps(list(different))),
            unreadable=await run_paced(sort_in_steps(unreadable)),
            equal=equal,
            pages=paginate(total, page=request.get_page_number(), size=ROWS_PER_PAGE),
            can_write=partial(_can_change, self._center, request, access=PROPOSE),
            keys={},
            details={},
        )
        async with self._diffs.take_turn():
            for key in view.different[view.pages.slice()]:
                source, target = different[key]
                view.details[key] = describe_changed_details(target, source)
                if source.record.md5 != target.record.md5:
                    view.keys[key] = await compare_keys(
                        self._center, source, target, limit=MAX_DIFFERENCES_PER_ROW, is_summary=True
                    )
        return self._renderer.render_for(request, "config_compare.html", view)


def _make_filter(query: dict[str, str]) -> ConfigFilter:
    return ConfigFilter(
        namespace=query["namespace"] or None,
        group=query["group"] or WILDCARD,
        data_id=make_name_pattern(query["q"]),
        types=frozenset({query["type"]} - {""}),
        tags=frozenset(split_names(query["tags"])),
        app=query["app"],
        text=query["text"].encode(),
    )


def get_config_key(request: PageRequest) -> ConfigKey:
    """Return the configuration named in the request path. Raises ``bad_value`` if the name is invalid."""
    path = request.path
    return make_config_key(path["data_id"], namespace=path["namespace"], group=path["group"])


async def authorize_viewer(center: ConfigCenter, request: PageRequest, key: ConfigKey) -> ConfigKey:
    center.check_enabled()
    await center.authorize(request.viewer, key, READ)
    return key


def get_source_key(request: PageRequest, key: ConfigKey) -> ConfigKey:
    """Return the configuration specified by the ``from_`` parameters, using ``key`` for the defaults."""
    return ConfigKey(
        check_namespace(request.get_text("from_namespace") or key.namespace, "from_namespace"),
        check_config_group(request.get_text("from_group") or key.group, "from_group"),
        check_data_id(request.get_text("from_data_id") or key.data_id, "from_data_id"),
    )


async def fetch_clients(api: ApiCaller, request: PageRequest, key: ConfigKey, *, size: int) -> dict[str, Any]:
    """Return the API's report on a configuration's clients, which lists at most ``size`` of them."""
    call = make_config_call("config_clients", key, query={"size": str(size)})
    return dict((await api.call_api(request.http, call, request.viewer)).value)


def find_write_refusal(center: ConfigCenter, request: PageRequest, key: ConfigKey) -> Problem | None:
    return find_refusal(lambda: center.access.check_access(request.viewer, key, WRITE))


def _can_change(center: ConfigCenter, request: PageRequest, key: ConfigKey, access: str = WRITE) -> bool:
    is_managed = any(record.source for _, record in center.catalog.list_records(key))
    return not is_managed and center.access.can_access(request.viewer, key, access)


def make_unreviewed_error() -> Problem:
    detail = Phrase(
        "nothing has been published or proposed, because you edited the form after the review. Check the "
        "updated changes below, and then submit them again"
    )
    return Problem("conflict", detail, field="reviewed")


def reveals_secrets(request: PageRequest) -> bool:
    return request.get_text("reveal") == "1"


async def compare_versions(
    center: ConfigCenter, request: PageRequest, old: StoredConfig | None, new: StoredConfig | None
) -> list[DiffLine]:
    """Return the diff between two versions. A missing version counts as empty."""
    before, after = (config.content if config is not None else b"" for config in (old, new))
    old_type, new_type = (
        select_format(
            config.key.config.data_id,
            config.record.type if config.key.gray == FORMAL else center.catalog.find_type(config),
        )
        if config is not None
        else "text"
        for config in (old, new)
    )
    size, reveal = len(before) + len(after), reveals_secrets(request)
    return await run_by_size(size, compare_texts, before, after, new_type, old_type=old_type, reveal=reveal)


def _make_download_headers(name: str, content_type: str) -> dict[str, str]:
    # Data IDs and namespaces cannot contain quotes, but non-ASCII letters need the encoding of RFC 6266.
    file_name = f'filename="{name}"' if name.isascii() else f"filename*=UTF-8''{quote(name)}"
    headers = {"Content-Disposition": f"attachment; {file_name}", "Cache-Control": "no-store"}
    return {**SECURITY_HEADERS, **headers, "Content-Type": content_type}


def _name_side(config: StoredConfig, with_key: bool) -> str:  # noqa: FBT001
    key, gray = config.key
    name = (
        gettext("regular version %(version)s", version=config.record.version)
        if gray == FORMAL
        else gettext("gray release %(gray)s", gray=gray)
    )
    return gettext("%(name)s of %(key)s", name=name, key=format_config_key(key)) if with_key else name


def shorten_name(key: ConfigKey) -> str:
    """Return the value of a checkbox. A long name is hashed, so that a page of names fits in a URL."""
    name = str(key)
    if len(quote_plus(name)) <= _MAX_ENCODED_NAME_LENGTH:
        return name
    return hashlib.sha256(name.encode()).hexdigest()[:32]


async def find_selected(center: ConfigCenter, request: PageRequest) -> list[StoredConfig]:
    """Return the configurations named by the ``config`` parameters (see `shorten_name`)."""
    center.check_enabled()
    values = dict.fromkeys(request.http.query.getall("config", []))
    keys = {value: parse_config_name(value) for value in values if "/" in value}
    await center.confirm_current()
    if len(keys) < len(values):
        async for key in paced(center.catalog.list_keys()):
            if shorten_name(key) in values and center.access.can_read(request.viewer, key):
                keys[shorten_name(key)] = key
    if len(keys) < len(values):
        raise Problem("not_found", Phrase("a selected configuration has already been deleted"))
    # This loop does not wait, so all configurations come from the same state of the catalog.
    found = []
    for key in dict.fromkeys(keys[value] for value in values):
        center.access.check_access(request.viewer, key, READ)
        config = center.catalog.find_version(VersionKey(key))
        if config is None:
            raise Problem("not_found", Phrase("%(key)s has already been deleted or never existed", key=key))
        found.append(config)
    if not found:
        raise Problem("bad_value", Phrase("select at least one configuration"), field="config")
    return found


def parse_config_name(name: str) -> ConfigKey:
    namespace, _, rest = name.partition("/")
    group, _, data_id = rest.partition("/")
    return make_config_key(data_id, namespace=namespace, group=group)


def parse_version(text: str) -> int:
    """Return a version number, or 0, which matches no version, if the text is not a valid number."""
    return int(text) if text.isdecimal() and len(text) <= _MAX_VERSION_DIGITS else 0
