"""The page on which a proposal is reviewed, and then published, rejected, or withdrawn.

The form carries the ETag of the diff that it shows. The page does not update itself, because a reviewer could
then approve a change that appeared a moment before the click.
"""

from typing import Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model.config_responses import ProposalInfo
from rollbook.model.configs import ConfigKey
from rollbook.parsers.findings import Finding
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.keys.overrides import list_override_warnings
from rollbook_common.configs.syntax import find_publish_warnings
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.auth.core.config_access import PROPOSE, READ, WRITE
from rollbook_registry.configs.core.proposal_rules import compute_proposal_etag, make_no_proposal_error
from rollbook_registry.configs.core.records import PROPOSAL, VersionKey
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.configs.pages import (
    CONFIG_PATH,
    CONFIGS_PATH,
    ConfigFormContext,
    compare_versions,
    get_config_key,
)
from rollbook_registry.console.framework.api_calls import make_config_call
from rollbook_registry.console.framework.forms import read_form
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import make_config_url
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.config_text import DiffLine

_OPERATIONS: Final = {"publish": "publish_config_proposal", "remove": "delete_config_proposal"}


class ProposalView(NamedTuple):
    """The data for the review page. ``is_own`` says whether the viewer can edit and withdraw the proposal."""

    key: ConfigKey
    proposal: ProposalInfo
    etag: str
    lines: list[DiffLine]
    findings: list[Finding]
    notices: list[Phrase]
    releases: list[str]
    can_publish: bool
    is_own: bool
    command: str
    form_token: str
    problem: Problem | None

    def __repr__(self) -> str:
        return f"ProposalView({self.key})"  # the content may contain secrets


class ProposalPages:
    def __init__(self, context: ConfigFormContext) -> None:
        self._center, self._renderer, self._sessions, self._api = context
        self._diffs = RequestQueue("diffs")

    def make_pages(self) -> list[Page]:
        path = f"{CONFIG_PATH}/proposal"
        return [Page("GET", path, self.show_proposal), Page("POST", path, self.handle_decision)]

    async def handle_decision(self, request: PageRequest) -> web.Response:
        key, values = get_config_key(request), await read_form(request.http)
        self._sessions.check_form_token(request.http, values.get_text(FORM_TOKEN_FIELD))
        step = values.get_text("step")
        if step not in _OPERATIONS:
            raise bad_value("step", step, Phrase("one of: %(choices)s", choices=", ".join(_OPERATIONS)))
        notice, query = gettext("Published %(data_id)s.", data_id=key.data_id), {}
        if step != "publish":
            notice = gettext("Discarded the proposal for %(data_id)s.", data_id=key.data_id)
        elif values.get_text("overwrite"):
            query["base_version"] = values.get_text("overwrite")
        call = make_config_call(_OPERATIONS[step], key, query=query)
        try:
            etag = f'"{values.get_text("etag")}"'
            await self._api.call_api(request.http, call._replace(if_match=etag), request.viewer)
        except Problem as problem:
            return await self.show_proposal(request, problem)
        back = make_config_url(key) if self._center.catalog.list_records(key) else CONFIGS_PATH
        return self._sessions.redirect_with_notice(request.http, back, notice)

    async def show_proposal(self, request: PageRequest, problem: Problem | None = None) -> web.Response:
        center, key, viewer = self._center, get_config_key(request), request.viewer
        center.check_enabled()
        await center.authorize(viewer, key, READ)
        async with self._diffs.take_turn():
            # Read everything without yielding, so that the ETag describes exactly the two sides of the diff.
            draft = center.catalog.find_version(VersionKey(key, PROPOSAL))
            if draft is None:
                raise make_no_proposal_error(key)
            current = center.catalog.find_version(VersionKey(key))
            proposal = center.proposals.summarize(key, draft.record, viewer)
            etag = compute_proposal_etag(center.catalog, key)
            lines = await compare_versions(center, request, current, draft)
            findings = await run_by_size(
                proposal.size, find_publish_warnings, key.data_id, draft.content.decode(), proposal.type
            )
            before, format_ = current.content if current else b"", select_format(key.data_id, proposal.type)
            size = len(before) + proposal.size
            notices = await run_by_size(size, list_override_warnings, before, draft.content, format_)
        is_author = Author.from_identity(viewer, request.http.remote or "").is_author_of(draft.record)
        view = ProposalView(
            key=key,
            proposal=proposal,
            etag=etag,
            lines=lines,
            findings=findings,
            notices=notices,
            releases=[r.key.gray for r in center.catalog.gray_versions(key) if not r.record.is_staged],
            can_publish=center.access.can_access(viewer, key, WRITE),
            is_own=is_author and center.access.can_access(viewer, key, PROPOSE),
            command=format_command(
                t"rollbook config rollout {key.data_id}",
                proposal=True,
                etag=etag,
                namespace=key.namespace,
                group=key.group,
            ),
            form_token=self._sessions.make_form_token(request.http),
            problem=problem,
        )
        return await self._renderer.render_large_page(
            request, "config_proposal.html", view, diff=lines, problem=problem
        )
