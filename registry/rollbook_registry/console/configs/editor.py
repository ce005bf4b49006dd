"""The configuration editor, which requires a review before anything is published.

Submitting the form first returns a diff together with a digest of the draft. A second submission publishes
the draft only if its digest still matches. If the user has edited the draft again, or someone else has
changed the configuration, a new diff is shown instead, with the other person's change merged in. Proposals
and gray releases are kept up to date with the regular version in the same way. All state is carried in the
form, so the two requests can go to different replicas.

The text area always holds the real content, so that a mask cannot be published in place of a secret.
"""

import codecs
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import (
    BETA,
    CONFIG_TYPES,
    MAX_GRAY_IPS,
    TAG_PREFIX,
    ConfigKey,
    check_config_tag,
    guess_config_type,
    make_config_key,
    make_gray_query,
)
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, check_namespace
from rollbook.parsers.findings import Finding
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.keys.overrides import list_override_warnings
from rollbook_common.configs.syntax import find_publish_warnings
from rollbook_common.configs.text_merge import CONFLICT_END, CONFLICT_START, merge_texts
from rollbook_registry.api.declarations.parameters import split_names
from rollbook_registry.auth.core.config_access import PROPOSE, WRITE
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.draft_bases import find_base_version, get_current_version
from rollbook_registry.configs.core.proposal_rules import make_no_proposal_error
from rollbook_registry.configs.core.records import (
    FORMAL,
    PROPOSAL,
    ConfigRecord,
    HistoryKey,
    VersionKey,
    check_gray_name,
)
from rollbook_registry.configs.core.write_validation import MAX_NOTE_LENGTH, check_note
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.configs.client_share import ClientShare, select_share
from rollbook_registry.console.configs.key_comparison import draft_promotion
from rollbook_registry.console.configs.pages import (
    CONFIG_PATH,
    ROWS_PER_PAGE,
    ConfigFormContext,
    authorize_viewer,
    fetch_clients,
    find_write_refusal,
    get_config_key,
    get_source_key,
    make_unreviewed_error,
    parse_version,
)
from rollbook_registry.console.configs.variants_and_authors import make_variant_url, name_author
from rollbook_registry.console.framework.api_calls import ApiCall, make_config_call
from rollbook_registry.console.framework.forms import FormValues, read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import SECURITY_HEADERS, make_config_url, make_query_url
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD, get_scheme
from rollbook_registry.console.text.highlighting import MAX_HIGHLIGHTED_BYTES, highlight_lines
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.config_text import (
    DiffLine,
    can_be_typed,
    compare_texts,
    make_form_text,
    read_form_text,
)

MAX_INLINE_CONTENT_BYTES: Final = 32 * 1024
"""The command that copies a configuration contains its content, which quoting and escaping can multiply."""

PUBLISH_STEP: Final = "publish"
PROPOSE_STEP: Final = "propose"
TAG: Final = "tag"
CLIENT_PREFIX: Final = "client."
"""Prefix for the names of client checkboxes. The client's IP address follows it."""
DETAILS: Final = ("type", "description", "tags", "app")


class Draft(NamedTuple):
    """A change that the user intends to publish.

    Attributes:
        current: The version that the draft replaces.
        formal: The regular version.
        details: The changed values among `DETAILS`.
        copied_details: Fields that the form does not expose, carried over when copying a configuration.
        replaced: The gray release that the editor was opened with, if the draft has other recipients.
        ignores_details: Whether the form contains changes to `DETAILS` that the draft cannot include.
    """

    target: VersionKey
    ips: str
    content: bytes
    details: dict[str, str]
    current: StoredConfig | None
    formal: StoredConfig | None
    copied_details: Mapping[str, str] = {}
    note: str = ""
    replaced: StoredConfig | None = None
    ignores_details: bool = False

    def __repr__(self) -> str:
        return f"Draft({self.target})"  # the content may contain secrets

    @property
    def audience(self) -> str:
        """A description of the clients that receive a gray release."""
        if self.target.gray == BETA:
            return gettext("clients at %(ips)s", ips=self.ips.replace(",", ", "))
        return gettext("clients with the tag %(tag)s", tag=self.target.gray.removeprefix(TAG_PREFIX))

    @property
    def compared(self) -> StoredConfig | None:
        """The version to diff against. For a new gray release, this is the regular version."""
        return self.current or self.formal

    @property
    def removed_targets(self) -> list[str]:
        """The recipients of the current release that the draft omits."""
        kept = set(split_names(self.ips))
        return [target for target in _get_targets(self.current) if target not in kept]

    @property
    def changes_something(self) -> bool:
        current = self.current
        if current is None or current.content != self.content or self.details or self.replaced:
            return True
        rule = current.record.rule
        return rule is not None and sorted(rule.targets) != sorted(split_names(self.ips))

    @property
    def conflicts(self) -> list[Finding]:
        """The first marker from a merge that the user has not resolved, if there is one."""
        published = self.current.content if self.current is not None else b""
        for marker in (CONFLICT_START, CONFLICT_END):
            if marker in self.content and marker not in published:
                line = self.content.count(b"\n", 0, self.content.index(marker)) + 1
                message = gettext(
                    "both changes affect these lines. Keep the correct lines, and delete the markers"
                )
                return [Finding(line, 1, message)]
        return []

    @property
    def can_be_proposed(self) -> bool:
        changes_attributes = bool(self.details) and self.formal is not None
        return self.target.gray == FORMAL and not (changes_attributes or self.copied_details or self.replaced)

    @property
    def replaces(self) -> str:
        return f"{self.replaced.key.gray}@{self.replaced.record.version}" if self.replaced else ""

    def compute_digest(self) -> str:
        """Return a digest that changes whenever the draft or the version it replaces changes."""
        versions = _name_stored_version(self.target.gray, self.current), self.replaces
        seen = (
            versions,
            self.ips,
            self.details,
            self.ignores_details,
            hashlib.sha256(self.content).hexdigest(),
        )
        return hashlib.sha256(msgspec.json.encode(seen)).hexdigest()

    def make_call(self, *, proposes: bool) -> ApiCall:
        key, gray = self.target
        note = {"note": self.note} if self.note else {}
        base = {"base_version": str(self.formal.record.version if self.formal is not None else 0)}
        if proposes:
            # Send all attributes, because an omitted one would keep its value from an earlier proposal.
            query = base | note | (_get_details(None, key) | self.details if self.formal is None else {})
            return make_config_call("propose_config", key, query=query)._replace(text=self.content)
        if self.copied_details:
            # Use the batch endpoint, because some copied fields are too long for query parameters.
            namespace, group, data_id = key
            item = {"namespace": namespace, "group": group, "data_id": data_id, "text": self.content.decode()}
            details = {
                **self.details,
                "tags": split_names(self.details.get("tags", "")),
                **self.copied_details,
            }
            return ApiCall("write_configs", {}, note, body={"configs": [{**item, "md5": "", **details}]})
        query = note | ({"replaces": self.replaces} if self.replaced else {})
        if gray == FORMAL:
            call = make_config_call("publish_config", key, query=self.details | query)
        else:
            rule = make_gray_query(split_names(self.ips)) if gray == BETA else {}
            call = make_config_call(
                "publish_gray_config", key, path={"gray": gray}, query=rule | base | query
            )
        return call._replace(text=self.content).if_config_unchanged(self.current)


class Review(NamedTuple):
    """The preview shown before a draft is published."""

    draft: Draft
    lines: list[DiffLine]
    replaced_details: dict[str, str]
    findings: list[Finding]
    has_byte_order_mark: bool
    command: str
    overrides: list[Phrase]

    def __repr__(self) -> str:
        return f"Review({self.draft})"  # the content may contain secrets


class ClientChoice(NamedTuple):
    """An address that is watching the configuration and can be selected for a gray release.

    Attributes:
        names: The names of all clients at this address.
        first: The API's description of the client at this address that is furthest from being up to date.
    """

    ip: str
    names: list[str]
    is_chosen: bool
    first: dict[str, Any]


class EditorView(NamedTuple):
    """The data for the editor. ``client_count`` includes clients that are not listed in ``choices``."""

    key: ConfigKey
    is_new: bool
    values: FormValues
    form_token: str
    types: tuple[str, ...]
    choices: list[ClientChoice]
    client_count: int
    versions: list[dict[str, Any]]
    refusal: Problem | None
    problem: Problem | None
    review: Review | None
    only_proposes: bool
    proposal: ConfigRecord | None
    share: ClientShare | None
    is_promotion: bool
    is_merged: bool
    max_note_length: int = MAX_NOTE_LENGTH
    max_highlighted: int = MAX_HIGHLIGHTED_BYTES


class ConfigEditor:
    def __init__(self, context: ConfigFormContext) -> None:
        self._center, self._renderer, self._sessions, self._api = context
        self._history = HistoryReader(context.center.catalog)
        self._reviews = RequestQueue("reviews")

    def make_pages(self) -> list[Page]:
        return [
            Page("GET", "/console/new-config", self.name_config, show_form=self._ask_for_name),
            Page("GET", f"{CONFIG_PATH}/edit", self.open_editor),
            Page("POST", f"{CONFIG_PATH}/edit", self.handle_draft),
        ]

    async def name_config(self, request: PageRequest) -> web.Response:
        """Prompt for the name of a new configuration, then redirect to the editor."""
        self._center.check_enabled()
        if "data_id" not in request.http.query:
            return await self._ask_for_name(request)
        key = make_config_key(
            request.get_text("data_id"),
            namespace=request.get_text("namespace") or DEFAULT_NAMESPACE,
            group=request.get_text("group") or DEFAULT_GROUP,
        )
        return web.Response(status=303, headers={"Location": f"{make_config_url(key)}/edit"})

    async def _ask_for_name(self, request: PageRequest, problem: Problem | None = None) -> web.Response:
        view = {**request.http.query, "namespace": request.namespace, "problem": problem}
        return self._renderer.render_for(request, "config_new.html", view)

    async def open_editor(self, request: PageRequest) -> web.Response:
        """Open the editor with the current content, the pending proposal, or another namespace's content.

        With the parameter ``compared``, only the selected differences are taken from the other namespace.
        """
        key = await authorize_viewer(self._center, request, get_config_key(request))
        target = VersionKey(key, check_gray_name(request.get_text("to") or FORMAL, "to"))
        source = key
        if request.get_text("from_namespace") and not request.get_text("compared"):
            namespace = check_namespace(request.get_text("from_namespace"), "from_namespace")
            source = await authorize_viewer(self._center, request, key._replace(namespace=namespace))
        catalog = self._center.catalog
        current = catalog.find_version(target)
        shown = catalog.find_version(VersionKey(source)) if source != key or current is None else current
        formal = catalog.find_version(VersionKey(key))
        if is_proposal := request.get_choice("from", ("", PROPOSAL)):
            shown = catalog.find_version(VersionKey(key, PROPOSAL))
            if shown is None:
                raise make_no_proposal_error(key)
        content = shown.content if shown is not None else b""
        if not can_be_typed(content):
            detail = Phrase(
                "this configuration contains a NUL character and cannot be edited in a browser. Use the "
                "rollbook config command instead"
            )
            raise Problem("not_supported", detail)
        base = get_current_version(catalog, key)
        if shown is not None and shown.key.gray != FORMAL:
            base = find_base_version(catalog, key, shown.record)
        # The attributes belong to the regular version, even if the content comes from a draft.
        described = shown if source != key else formal or shown
        record = described.record if described is not None else None
        is_tag, is_release = target.gray.startswith(TAG_PREFIX), target.gray != FORMAL and current is not None
        values = FormValues(
            {
                "text": make_form_text(content),
                "note": catalog.proposals[key].note if is_proposal else "",
                **_get_details(record, key),
                "tags": ", ".join(record.tags) if record is not None else "",
                "to": TAG if is_tag else target.gray,
                "clients": target.gray.removeprefix(TAG_PREFIX)
                if is_tag
                else ", ".join(_get_targets(current)),
                "base": f"{FORMAL} {base}",
                "release": _name_stored_version(target.gray, current) if is_release else "",
                "original": _name_original(shown),
            }
        )
        if request.get_text("compared"):
            return await self._open_promotion(request, key, values)
        if base == get_current_version(catalog, key):
            return await self._render(request, key, values)
        async with self._reviews.take_turn():
            values = await self._merge_content(values, VersionKey(key), content, formal)
        return await self._render(request, key, values, is_merged=True)

    async def _open_promotion(self, request: PageRequest, key: ConfigKey, values: FormValues) -> web.Response:
        """Review a draft with the selected differences, or explain why they have to be made by hand."""
        other = await authorize_viewer(self._center, request, get_source_key(request, key))
        catalog = self._center.catalog
        source, target = (catalog.find_version(VersionKey(each)) for each in (other, key))
        if source is None or target is None:
            raise Problem(
                "not_found", Phrase("configuration %(key)s not found", key=key if source else other)
            )
        versions, numbers = request.get_text("compared"), set(request.http.query.getall("take", []))
        if not numbers:
            query = {f"from_{name}": value for name, value in other._asdict().items()}
            raise web.HTTPSeeOther(make_query_url(f"{make_config_url(key)}/diff", query, selected="none"))
        async with self._reviews.take_turn():
            try:
                content = await draft_promotion(self._center, source, target, versions, numbers)
                promoted = values.replace(text=make_form_text(content))
                draft = await self._read_draft(request, key, promoted)
            except Problem as problem:
                if problem.code == "conflict":
                    raise
                return await self._render(request, key, values, problem)
            review = await self._review(request, draft, promoted)
            return await self._render(request, key, promoted, review=review)

    async def handle_draft(self, request: PageRequest) -> web.Response:
        """Preview a draft, or publish or propose it if it is identical to the one that was reviewed."""
        # Authorize before reading the body, because decoding, checking and diffing it is expensive.
        key = await authorize_viewer(self._center, request, get_config_key(request))
        if not self._only_proposes(request, key):
            self._center.access.check_access(request.viewer, key, WRITE)
        async with self._reviews.take_turn():
            return await self._review_or_publish(request, key)

    async def _review_or_publish(self, request: PageRequest, key: ConfigKey) -> web.Response:
        values = await read_form(request.http, content_field="text")
        self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
        if values.get_text("step") == "highlight":
            config_type = select_format(key.data_id, values.get_text("type"))
            content = values.get_raw("text").encode()
            lines = await run_by_size(len(content), highlight_lines, content, config_type)
            headers = SECURITY_HEADERS | {"Cache-Control": "no-store"}
            return web.json_response(lines or [], headers=headers)
        share = None
        try:
            if values.get_text("percent"):
                # Replace the percentage with addresses, so that the selection cannot change after the review.
                share = await self._select_share(request, key, values)
                values = _replace_addresses(values, share.ips).replace(percent="")
            draft = await self._read_draft(request, key, values)
        except Problem as problem:
            return await self._render(request, key, values, problem)
        return await self._submit(request, values, draft, share)

    async def _submit(
        self, request: PageRequest, values: FormValues, draft: Draft, share: ClientShare | None
    ) -> web.Response:
        """Write a draft if it is reviewed and up to date. Otherwise, update it and show it for review."""
        key = draft.target.config
        proposes = values.get_text("step") == PROPOSE_STEP and draft.can_be_proposed
        publishes = values.get_text("step") == PUBLISH_STEP
        is_reviewed = values.get_text("reviewed") == draft.compute_digest() and not draft.conflicts
        refusal = None
        if (proposes or publishes) and is_reviewed and _find_changed_variant(values, draft) is None:
            try:
                await self._api.call_api(request.http, draft.make_call(proposes=proposes), request.viewer)
            except Problem as problem:
                refusal = problem
            else:
                return self._report_success(request, draft, proposes=proposes)
        try:
            if refusal is not None:
                # The write may have lost a race, so diff against the latest version.
                draft = await self._read_draft(request, key, values)
            if changed := _find_changed_variant(values, draft):
                refusal, values = await self._catch_up(request, values, draft, changed)
                draft = await self._read_draft(request, key, values)
                if publishes and not draft.changes_something:
                    # The other change is this very draft, for example because the form was submitted twice.
                    notice = gettext(
                        "Your changes to %(data_id)s are already published.", data_id=key.data_id
                    )
                    back = make_variant_url(*draft.target)
                    return self._sessions.redirect_with_notice(request.http, back, notice)
        except Problem as problem:
            return await self._render(request, key, values, problem)
        if refusal is None and values.get_text("step") in {PUBLISH_STEP, PROPOSE_STEP}:
            refusal = make_unreviewed_error()
        review = await self._review(request, draft, values)
        return await self._render(request, key, values, refusal, review, share=share)

    def _report_success(self, request: PageRequest, draft: Draft, *, proposes: bool) -> web.Response:
        key, gray = draft.target
        back, notice = make_variant_url(key, gray), gettext("Published %(data_id)s.", data_id=key.data_id)
        if proposes:
            back, notice = f"{back}/proposal", gettext("Your proposal is waiting for review.")
        elif gray != FORMAL:
            notice = gettext("Published gray release %(gray)s.", gray=gray)
        if draft.replaced is not None:
            notice += " " + gettext("Stopped gray release %(name)s.", name=draft.replaced.key.gray)
        return self._sessions.redirect_with_notice(request.http, back, notice)

    async def _catch_up(
        self, request: PageRequest, values: FormValues, draft: Draft, changed: VersionKey
    ) -> tuple[Problem, FormValues]:
        """Add what others have published in a variant since the form was opened, and explain the conflict."""
        key, gray = changed
        current = self._center.catalog.find_version(changed)
        base = await self._restore_seen(values, changed)
        if current is None:
            what = Phrase("was deleted") if gray == FORMAL else Phrase("was promoted or stopped")
        else:
            known_author = name_author(self._center, current.record, request.viewer)
            author = known_author or Phrase("another client")
            what = Phrase(
                "was changed by %(author)s (version %(version)s)",
                author=author,
                version=current.record.version,
            )
        if current is not None and gray != FORMAL and base is None:
            # Two independent releases are not merged, because each one is meant for its own clients.
            detail = Phrase(
                "gray release %(gray)s already exists. Nothing has been published. Publishing your draft "
                "would replace that release, as shown below",
                gray=gray,
            )
            return Problem("conflict", detail, field="to"), _mark_as_seen(values, gray, current)
        values = await self._merge_content(values, changed, draft.content, current)
        if current is not None and gray == FORMAL:
            before = _get_details(base.record if base is not None else None, key)
            values = _merge_details(values, before, _get_details(current.record, key))
        elif current is not None and gray == draft.target.gray == BETA:
            targets = _merge_names(_get_targets(base), _get_addresses(values), _get_targets(current))
            values = _replace_addresses(values, targets)
        detail = Phrase(
            "%(subject)s %(what)s while you were editing it. Nothing has been published. Your draft below "
            "includes its new content, if any, and the diff shows what publishing the draft would change",
            subject=Phrase("this configuration") if gray == FORMAL else Phrase("this gray release"),
            what=what,
        )
        return Problem("conflict", detail), values

    async def _restore_seen(self, values: FormValues, variant: VersionKey) -> StoredConfig | None:
        """Return the version of a variant that the form is based on, if there is one."""
        gray, _, number = values.get_text(_name_seen_field(values, variant.gray)).partition(" ")
        if gray != variant.gray:
            return None
        return await self._history.restore_version(HistoryKey(*variant, parse_version(number)))

    async def _merge_content(
        self, values: FormValues, variant: VersionKey, content: bytes, current: StoredConfig | None
    ) -> FormValues:
        """Return a form that is based on the current version of a variant."""
        seen = _mark_as_seen(values, variant.gray, current)
        if current is None:
            return seen
        base = await self._restore_seen(values, variant)
        # Without a common version, the whole content is a conflict.
        contents = base.content if base is not None else b"", content, current.content
        texts = [make_form_text(each).encode() for each in contents]
        merged = await run_by_size(sum(map(len, texts)), merge_texts, *texts)
        return seen.replace(text=merged.decode(), original=_name_original(current))

    async def _select_share(self, request: PageRequest, key: ConfigKey, values: FormValues) -> ClientShare:
        listing = await fetch_clients(self._api, request, key, size=MAX_GRAY_IPS)
        beta = self._center.catalog.find_version(VersionKey(key, BETA))
        return select_share(values, listing, _get_targets(beta))

    def _only_proposes(self, request: PageRequest, key: ConfigKey) -> bool:
        can_access = self._center.access.can_access
        return can_access(request.viewer, key, PROPOSE) and not can_access(request.viewer, key, WRITE)

    async def _read_draft(self, request: PageRequest, key: ConfigKey, values: FormValues) -> Draft:
        to, clients = values.get_text("to") or FORMAL, values.get_text("clients")
        if to not in {FORMAL, BETA, TAG}:
            raise bad_value(
                "to", to, Phrase("one of %(formal)s, %(beta)s, %(tag)s", formal=FORMAL, beta=BETA, tag=TAG)
            )
        if to != TAG:
            clients = ",".join(_get_addresses(values))
        if bool(clients) is (to == FORMAL):
            raise Problem(
                "bad_value",
                Phrase("to publish to all clients, clear the tag or IP addresses and deselect any clients")
                if clients
                else Phrase("to publish a gray release, enter a tag or select at least one IP address"),
                field="clients",
            )
        gray = TAG_PREFIX + check_config_tag(clients, "clients") if to == TAG else to
        target = VersionKey(key, gray)
        original = await self._find_original(request, key, values.get_text("original"))
        # Matching up the lines of a large configuration would block the event loop.
        original_text = original.content if original is not None else b""
        text = values.get_raw("text")
        content = await run_by_size(len(text) + len(original_text), read_form_text, text, original_text)
        if values.has_flag("remove_bom"):
            content = content.removeprefix(codecs.BOM_UTF8)
        check_config_content(content, "text")
        catalog = self._center.catalog
        current, formal = catalog.find_version(target), catalog.find_version(VersionKey(key))
        present = _get_details(formal.record if formal is not None else None, key)
        details = {name: text for name, text in _read_details(values).items() if text != present[name]}
        sets_details = gray == FORMAL and (formal is None or not self._only_proposes(request, key))
        opened = _get_opened_release(values)
        replaced = next((r for r in catalog.gray_versions(key) if r.key.gray == opened != gray), None)
        draft = Draft(
            target=target,
            ips=clients if gray == BETA else "",
            content=content,
            details=details if sets_details else {},
            ignores_details=bool(details) and not sets_details,
            replaced=replaced,
            current=current,
            formal=formal,
            note=check_note(values.get_text("note")),
            copied_details=_get_hidden_details(original, content)
            if original is not None and current is None and gray == FORMAL and replaced is None
            else {},
        )
        _check_keeps_data_key(draft, original)
        return draft

    async def _find_original(self, request: PageRequest, key: ConfigKey, name: str) -> StoredConfig | None:
        """Return the version that was loaded into the form, so that its line endings can be restored."""
        namespace, _, version = name.partition(" ")
        gray, _, number = version.partition(" ")
        if not number.isdecimal():
            return None
        source = key._replace(namespace=check_namespace(namespace, "original"))
        await authorize_viewer(self._center, request, source)
        if gray == PROPOSAL:  # A proposal has no history.
            return self._center.catalog.find_version(VersionKey(source, PROPOSAL))
        history_key = HistoryKey(source, check_gray_name(gray, "original"), parse_version(number))
        return await self._history.restore_version(history_key)

    async def _review(self, request: PageRequest, draft: Draft, values: FormValues) -> Review:
        before = draft.compared.content if draft.compared is not None else b""
        key, formal = draft.target.config, draft.formal
        present = _get_details(formal.record if formal is not None else None, key)
        type_ = draft.details.get("type") or present["type"]
        old_type = select_format(key.data_id, formal.record.type if formal is not None else type_)
        size = len(before) + len(draft.content)
        return Review(
            draft=draft,
            overrides=await run_by_size(size, list_override_warnings, before, draft.content, old_type),
            lines=await run_by_size(
                size,
                compare_texts,
                before,
                draft.content,
                select_format(key.data_id, type_),
                old_type=old_type,
                reveal=values.has_flag("reveal"),
            ),
            replaced_details=present if formal is not None else {},
            findings=draft.conflicts
            or await run_by_size(
                len(draft.content), find_publish_warnings, key.data_id, draft.content.decode(), type_
            ),
            has_byte_order_mark=draft.content.startswith(codecs.BOM_UTF8),
            command=self._format_command(request, draft),
        )

    def _format_command(self, request: PageRequest, draft: Draft) -> str:
        """Return the equivalent ``curl`` command, or an empty string if it would be too long to use."""
        if draft.copied_details and len(draft.content) > MAX_INLINE_CONTENT_BYTES:
            return ""
        return self._api.format_curl(
            draft.make_call(proposes=self._only_proposes(request, draft.target.config)),
            base_url=f"{get_scheme(request.http)}://{request.http.host}",
            login=self._sessions.format_curl_login(request.viewer),
        )

    async def _render(
        self,
        request: PageRequest,
        key: ConfigKey,
        values: FormValues,
        problem: Problem | None = None,
        review: Review | None = None,
        *,
        is_merged: bool = False,
        share: ClientShare | None = None,
    ) -> web.Response:
        listing = await fetch_clients(self._api, request, key, size=ROWS_PER_PAGE)
        choices = _list_choices(listing, values)
        if values.get_text("to") == BETA:
            # Addresses that have a checkbox do not need to be repeated in the text field.
            listed = {choice.ip for choice in choices}
            values = values.replace(
                clients=", ".join(ip for ip in _get_addresses(values) if ip not in listed)
            )
        only_proposes = self._only_proposes(request, key)
        view = EditorView(
            key=key,
            is_new=self._center.catalog.find_version(VersionKey(key)) is None,
            values=values,
            choices=choices,
            client_count=listing["total"],
            versions=listing["versions"],
            form_token=self._sessions.make_form_token(request.http),
            types=CONFIG_TYPES,
            refusal=None if only_proposes else find_write_refusal(self._center, request, key),
            problem=problem,
            review=review,
            only_proposes=only_proposes,
            proposal=self._center.catalog.proposals.get(key),
            share=share,
            is_merged=is_merged,
            is_promotion=bool(request.get_text("compared") or request.get_text("from_namespace")),
        )
        return await self._renderer.render_large_page(
            request,
            "config_edit.html",
            view,
            diff=review.lines if review is not None else (),
            content=values.get_raw("text").encode(),
            problem=problem,
        )


def _list_choices(listing: dict[str, Any], values: FormValues) -> list[ClientChoice]:
    """Group the API's list of clients by IP address."""
    chosen = _get_addresses(values)
    clients: dict[str, list[dict[str, Any]]] = {}
    for client in listing["clients"]:
        clients.setdefault(client["ip"], []).append(client)
    choices = [
        ClientChoice(ip, sorted({client["name"] for client in found} - {""}), ip in chosen, found[0])
        for ip, found in clients.items()
        if ip
    ]
    return sorted(choices, key=lambda choice: (choice.names, choice.ip))


def _check_keeps_data_key(draft: Draft, original: StoredConfig | None) -> None:
    """Reject a draft that would separate encrypted content from the only key that can decrypt it."""
    is_encrypted = any(config and config.record.encrypted_data_key for config in (original, draft.compared))
    is_unchanged = draft.current is not None and draft.current.content == draft.content
    if is_encrypted and not is_unchanged and "encrypted_data_key" not in draft.copied_details:
        detail = Phrase(
            "a client has encrypted this content, so only a client can publish a new version of it. You can "
            "change the other fields here"
        )
        raise Problem("bad_value", detail, field="text")


def _get_details(record: ConfigRecord | None, key: ConfigKey) -> dict[str, str]:
    """Return the values of `DETAILS` for a version or a new configuration, as a form would submit them."""
    if record is None:
        return dict.fromkeys(DETAILS, "") | {"type": guess_config_type(key.data_id)}
    stored = {name: getattr(record, name) for name in DETAILS} | {"tags": ",".join(record.tags)}
    return _read_details(FormValues(stored))


def _read_details(values: FormValues) -> dict[str, str]:
    # A text input drops line breaks, which must not count as an edit of the stored value.
    typed = {name: values.get_text(name).replace("\r", "").replace("\n", "") for name in DETAILS}
    return typed | {"tags": ",".join(split_names(typed["tags"]))}


def _get_hidden_details(original: StoredConfig, content: bytes) -> dict[str, str]:
    """Return the non-empty fields of a configuration that the form does not expose."""
    record = original.record
    details = {"use": record.use, "effect": record.effect, "schema": record.schema}
    if content == original.content:
        # The data key is valid only for the content that was encrypted with it.
        details["encrypted_data_key"] = record.encrypted_data_key
    return {name: value for name, value in details.items() if value}


def _get_addresses(values: FormValues) -> list[str]:
    """Return the selected and manually entered IP addresses, without duplicates."""
    if values.get_text("to") == TAG:
        return []
    return list(
        dict.fromkeys(values.get_flags(CLIENT_PREFIX) + list(split_names(values.get_text("clients"))))
    )


def _replace_addresses(values: FormValues, addresses: Iterable[str]) -> FormValues:
    cleared = {CLIENT_PREFIX + ip: "" for ip in values.get_flags(CLIENT_PREFIX)}
    return values.replace(**cleared, clients=",".join(addresses))


def _get_targets(release: StoredConfig | None) -> tuple[str, ...]:
    return release.record.rule.targets if release is not None and release.record.rule is not None else ()


def _name_stored_version(gray: str, config: StoredConfig | None) -> str:
    return f"{gray} {config.record.version if config is not None else 0}"


def _name_original(config: StoredConfig | None) -> str:
    """Name the version that is loaded into the form, for `ConfigEditor._find_original`."""
    return f"{config.key.config.namespace} {_name_stored_version(config.key.gray, config)}" if config else ""


def _get_opened_release(values: FormValues) -> str:
    """Return the name of the gray release that is being edited, or an empty string if there is none."""
    return values.get_text("release").partition(" ")[0]


def _name_seen_field(values: FormValues, gray: str) -> str:
    """Return the hidden field that names the version of a variant that the form is based on."""
    if gray == FORMAL:
        return "base"
    return "release" if gray == _get_opened_release(values) else "overwritten"


def _mark_as_seen(values: FormValues, gray: str, current: StoredConfig | None) -> FormValues:
    # Forget a release that has ended, so that the draft cannot stop a later release with the same name.
    name = _name_stored_version(gray, current) if current is not None or gray == FORMAL else ""
    return values.replace(**{_name_seen_field(values, gray): name})


def _find_changed_variant(values: FormValues, draft: Draft) -> VersionKey | None:
    """Return the first of the draft's underlying variants that has changed since the form loaded it."""
    key, target = draft.target
    variants = {_get_opened_release(values): draft.replaced, target: draft.current, FORMAL: draft.formal}
    for gray, config in variants.items():
        seen = values.get_text(_name_seen_field(values, gray))
        if seen.partition(" ")[0] != gray:  # The user has switched to this release since opening the form.
            seen = _name_stored_version(gray, None)
        if gray and seen != _name_stored_version(gray, config):
            return VersionKey(key, gray)
    return None


def _merge_names(base: Sequence[str], draft: Sequence[str], published: Sequence[str]) -> list[str]:
    """Apply both sides' additions and removals to a list of tags or recipients."""
    removed = set(base) - set(draft).intersection(published)
    return [name for name in dict.fromkeys([*draft, *published]) if name not in removed]


def _merge_details(values: FormValues, base: dict[str, str], published: dict[str, str]) -> FormValues:
    typed = _read_details(values)
    merged = {name: published[name] for name in DETAILS if typed[name] == base[name]}
    merged["tags"] = ", ".join(
        _merge_names(*(split_names(side["tags"]) for side in (base, typed, published)))
    )
    return values.replace(**merged)
