"""Routes for proposing a change to a configuration, and for reviewing the proposal."""

from typing import Final

from aiohttp import web

from rollbook.errors import missing_value
from rollbook.model.config_responses import ConfigInfo, Proposal, ProposalInfo, ProposalList
from rollbook.model.configs import ENCRYPTED_DATA_KEY_HEADER, ConfigKey
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import NAMESPACE_FILTER, make_integer_parameter
from rollbook_registry.api.declarations.route_types import ParameterValues, ResponseSpec, RouteAccess, route
from rollbook_registry.api.http.configs.parameters_and_etags import (
    BASE_VERSION,
    DETAIL_PARAMETERS,
    KEY_PARAMETERS,
    NOTE,
    REVEAL,
    TEXT_BODY,
    authorize_author,
    authorize_config_request,
    build_config_key,
    build_details,
    describe_written,
    parse_etag,
    read_config_text,
)
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.core.config_access import PROPOSE, READ, WRITE
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.write_request import Author

BETA_VERSION: Final = make_integer_parameter(
    "beta_version",
    0,
    minimum=0,
    maximum=10**15,
    description="If not 0, the `beta` release must have this version, and it ends in the same commit.",
)


class ProposalsApi:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    async def _authorize(self, request: ApiRequest, key: ConfigKey, access: str, note: str = "") -> Author:
        """Require read access as well, because proposals are about reviewing content."""
        author = await authorize_author(self._center, request, key, note, access=access)
        self._center.access.check_access(await request.authenticate(), key, READ)
        return author._replace(source="")

    @route(
        "GET",
        "/config-proposals",
        ResponseSpec(200, "The proposals that the caller can read.", type=ProposalList),
        operation_id="config_proposals",
        parameters=(NAMESPACE_FILTER,),
        access=RouteAccess.READ_CONFIGS,
    )
    async def list_proposals(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List pending proposals without their content."""
        self._center.check_enabled()
        viewer = await request.authenticate()
        await self._center.confirm_current()
        self._center.access.check_reads_any(viewer)
        found = self._center.proposals.list_readable(viewer, values[NAMESPACE_FILTER])
        return make_json_response(ProposalList(proposals=found))

    @route(
        "GET",
        "/configs/{dataId}/proposal",
        ResponseSpec(200, "The proposal.", type=Proposal),
        operation_id="config_proposal",
        parameters=(*KEY_PARAMETERS, REVEAL),
        access=RouteAccess.READ_CONFIGS,
        extra_error_codes=("not_found", "limit_reached"),
    )
    async def get_proposal(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get a configuration's pending proposal, with its diff against the current regular version."""
        key = build_config_key(values)
        viewer = await authorize_config_request(self._center, request, key, READ)
        proposal = await self._center.proposals.describe(key, viewer, reveal=bool(values[REVEAL]))
        return make_json_response(proposal, headers={"ETag": f'"{proposal.etag}"'})

    @route(
        "PUT",
        "/configs/{dataId}/proposal",
        ResponseSpec(200, "The proposal is waiting for review.", type=ProposalInfo),
        operation_id="propose_config",
        parameters=(*KEY_PARAMETERS, *DETAIL_PARAMETERS, NOTE, BASE_VERSION),
        body=TEXT_BODY,
        access=RouteAccess.WRITE_RECORDS,
        extra_error_codes=("limit_reached",),
    )
    async def put_proposal(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Propose new content for a configuration.

        No client receives the content until someone with write access publishes it. A configuration has at
        most one proposal. You can replace your own, but someone else's proposal causes a 409. So does
        setting an attribute, such as `type`, unless the configuration is new.
        """
        key = build_config_key(values)
        author = await self._authorize(request, key, PROPOSE, values[NOTE])
        author = author._replace(base_version=values[BASE_VERSION])
        details = build_details(values, request.headers.get(ENCRYPTED_DATA_KEY_HEADER))
        content = await read_config_text(request)
        proposal = await self._center.writer.propose(key, content, author=author, details=details)
        viewer = await request.authenticate()
        return make_json_response(self._center.proposals.summarize(key, proposal.record, viewer))

    @route(
        "DELETE",
        "/configs/{dataId}/proposal",
        ResponseSpec(204, "The proposal was rejected or withdrawn."),
        operation_id="delete_config_proposal",
        parameters=KEY_PARAMETERS,
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def delete_proposal(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Reject or withdraw a proposal.

        Rejecting someone else's proposal requires write access. `If-Match` can contain the proposal's `etag`.
        """
        key, match = build_config_key(values), request.headers.get("If-Match")
        author = await self._authorize(request, key, PROPOSE)
        await self._center.writer.remove_proposal(
            key,
            author=author,
            can_reject=self._center.access.can_access(await request.authenticate(), key, WRITE),
            etag=None if match is None else parse_etag(match),
        )
        return web.Response(status=204)

    @route(
        "POST",
        "/configs/{dataId}/proposal/publish",
        ResponseSpec(200, "The proposal is now the regular version.", type=ConfigInfo),
        operation_id="publish_config_proposal",
        parameters=(*KEY_PARAMETERS, NOTE, BETA_VERSION, BASE_VERSION),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def publish_proposal(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Publish a proposal.

        `If-Match` must contain the `etag` of the proposal that you reviewed. If the proposal or the regular
        version has changed since then, the request fails with 412.
        """
        key, match = build_config_key(values), request.headers.get("If-Match")
        author = await self._authorize(request, key, WRITE, values[NOTE])
        author = author._replace(base_version=values[BASE_VERSION])
        if match is None:
            raise missing_value("If-Match", "the etag of the proposal that you reviewed")
        config = await self._center.writer.publish_proposal(
            key, author=author, etag=parse_etag(match), beta_version=values[BETA_VERSION]
        )
        return make_json_response(describe_written(config, author))
