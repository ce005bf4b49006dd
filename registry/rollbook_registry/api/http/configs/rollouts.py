"""The routes for the staged rollouts that the operator runs for ConfigMaps."""

from typing import Final

from aiohttp import web

from rollbook.errors import bad_value, missing_value
from rollbook.model.configs import (
    SOURCE_HEADER,
    check_gray_clients,
    check_gray_ips,
    is_client_id,
    make_config_key,
)
from rollbook.model.records import KUBERNETES_NAMESPACE_HEADER
from rollbook_common.api.rollout_updates import MAX_CONFIGS_PER_UPDATE, RolloutPage, RolloutUpdate
from rollbook_common.kubernetes.namespace_registration_rules import KUBERNETES_NAMESPACE_REGEX
from rollbook_registry.api.declarations.api_request import ApiRequest, decode_json_body
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    route,
)
from rollbook_registry.api.http.configs.parameters_and_etags import authorize_author, make_config_info
from rollbook_registry.api.http.configs.read_and_publish import MAX_WRITES_BYTES
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.audit import audit_as, clean_text, get_audited_request
from rollbook_registry.auth.core.permissions import check_is_operator
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import GrayRule
from rollbook_registry.configs.core.write_validation import BATCH_LIMIT, MAX_NOTE_LENGTH

_AUDIT_ACTIONS: Final = {
    "running": "config.stage",
    "failed": "config.halt",
    "promoted": "config.promote",
    "canceled": "config.cancel",
}


class RolloutsApi:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center

    @route(
        "GET",
        "/config-rollouts",
        ResponseSpec(200, "The configurations that the caller can read.", type=RolloutPage),
        operation_id="config_rollouts",
        access=RouteAccess.READ_CONFIGS,
    )
    async def list_rollouts(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the configurations that differ from their ConfigMaps because of a staged rollout."""
        center = self._center
        center.check_enabled()
        viewer = await request.authenticate()
        await center.confirm_current()
        center.access.check_reads_any(viewer)
        configs = [
            make_config_info(key, center.present_record(record, viewer))
            for key, record in center.list_rollouts(viewer)
        ]
        page = RolloutPage(total=len(configs), next="", configs=configs)
        kubernetes_namespace = request.headers.get(KUBERNETES_NAMESPACE_HEADER, "")
        if KUBERNETES_NAMESPACE_REGEX.fullmatch(kubernetes_namespace):
            rules = request.context.settings.namespace_rules
            page.default_namespace = rules.default_registry_namespace(kubernetes_namespace)
        return make_json_response(page)

    @route(
        "POST",
        "/config-rollouts",
        ResponseSpec(204, "The rollout was updated."),
        operation_id="update_config_rollout",
        body=RequestBody(
            type=RolloutUpdate,
            description="The next state, and the configurations that it applies to.",
            example={
                "state": "canceled",
                "configs": [{"namespace": "public", "group": "DEFAULT_GROUP", "data_id": "a.yaml"}],
            },
        ),
        access=RouteAccess.WRITE_CONFIGS,
        extra_error_codes=("not_found",),
    )
    async def update_rollout(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """Advance or end the rollout of a ConfigMap, atomically for all of the listed configurations.

        Only the operator can use this route. It must name the ConfigMap in `Rollbook-Source`.
        """
        self._center.check_enabled()
        check_is_operator(await request.authenticate(), "update a rollout")
        if not request.headers.get(SOURCE_HEADER):
            raise missing_value(SOURCE_HEADER, "the source of the configurations")
        update = decode_json_body(await request.read_limited(MAX_WRITES_BYTES, BATCH_LIMIT), RolloutUpdate)
        if not 0 < len(update.configs) <= MAX_CONFIGS_PER_UPDATE:
            raise bad_value(
                "configs", len(update.configs), f"a list of 1 to {MAX_CONFIGS_PER_UPDATE} configurations"
            )
        contents = {}
        for config in update.configs:
            key = make_config_key(config.data_id, namespace=config.namespace, group=config.group)
            author = await authorize_author(self._center, request, key)
            contents[key] = config.text.encode()
        rule = GrayRule(
            ips=check_gray_ips([target for target in update.targets if not is_client_id(target)], "targets"),
            clients=check_gray_clients(
                [target for target in update.targets if is_client_id(target)], "targets"
            ),
        )
        if update.state == "promoted":
            author = author._replace(note=clean_text(update.detail)[:MAX_NOTE_LENGTH])
        audit_as(_AUDIT_ACTIONS[update.state])
        audited = get_audited_request()
        audited.target = author.source
        if update.status is not None:
            audited.details["detail"] = clean_text(update.status.describe())
        await self._center.writer.update_rollout(contents, update, rule, author=author)
        return web.Response(status=204)
