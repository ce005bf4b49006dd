"""Routing and authentication for the Nacos HTTP API under ``/nacos`` and ``--nacos-context-path``.

Frequent requests are served on the fast path. Anything that the fast path cannot handle, including a request
that is invalid or fails authentication, falls back to aiohttp.

These endpoints are omitted from ``/openapi.json`` because they follow Nacos conventions: they ignore unknown
parameters and use the Nacos error formats.
"""

import contextlib
import inspect
import re
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Final

from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey, format_url_host
from rollbook.model.limits import METADATA_LIMIT, request_too_large
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES
from rollbook_common.net.http_fast_path import FastPathHead, FastPathRequest
from rollbook_registry.api.declarations.route_types import JSON, FastPathReply, HttpReply
from rollbook_registry.api.nacos.audit_events import RELOAD_CALL, describe_http_call
from rollbook_registry.api.nacos.client_kinds import retries_rejected_polls
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.call_table import make_call_table
from rollbook_registry.api.nacos.http.call_types import FormHandler, NacosCall, PreparedCall
from rollbook_registry.api.nacos.http.clients import ClientHandlers
from rollbook_registry.api.nacos.http.configs.call_table import make_config_calls
from rollbook_registry.api.nacos.http.configs.read_and_publish import get_tenant
from rollbook_registry.api.nacos.http.configs.zip_uploads import read_upload
from rollbook_registry.api.nacos.http.errors import NacosError, invalid_request, problem_to_nacos_error
from rollbook_registry.api.nacos.http.health_and_switches import NacosSwitches, ServerStateHandlers
from rollbook_registry.api.nacos.http.instance_overrides import InstanceOverrides
from rollbook_registry.api.nacos.http.instance_parameters import read_instance_query
from rollbook_registry.api.nacos.http.instances import InstanceHandlers, list_named_addresses
from rollbook_registry.api.nacos.http.namespaces import NamespaceHandlers
from rollbook_registry.api.nacos.http.parameters import Parameters, is_form_content
from rollbook_registry.api.nacos.http.response_formats import RequestContext, V1Codec, encode_json, find_codec
from rollbook_registry.api.nacos.http.roles import RoleHandlers
from rollbook_registry.api.nacos.http.services import ServiceHandlers
from rollbook_registry.api.nacos.http.users import UserHandlers
from rollbook_registry.api.nacos.http.v3_admin import make_admin_calls, make_unsupported_error
from rollbook_registry.api.nacos.http.v3_console import STATE_PATH, make_console_calls
from rollbook_registry.api.nacos.relayed_pods import RelayedPod, get_relayed_pod
from rollbook_registry.api.nacos.service_names import grouped_service_name
from rollbook_registry.api.nacos.udp import NacosUdpSubscribers
from rollbook_registry.api.serving.fast_path import FastPathCallable
from rollbook_registry.api.serving.long_polls import LongPolls
from rollbook_registry.api.serving.middleware import (
    CONTEXT_KEY,
    ERROR_ENCODERS_KEY,
    read_request_body,
    record_http_rejection,
)
from rollbook_registry.api.serving.multipart_forms import MULTIPART, read_multipart_form
from rollbook_registry.auth.audit import AuditedRequest, get_audited_request, name_registrant
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import READ, WRITE
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_NACOS_CLIENT,
    CURRENT_IDENTITY,
    REFUSED_NACOS_CLIENT,
    ClientIdentity,
    Role,
)
from rollbook_registry.auth.core.nacos_token_extraction import (
    TOKEN_FIELD,
    extract_access_token,
    format_nacos_auth_error,
)
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.nacos_authenticator import NacosAuthenticator, find_basic_credentials
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.configs.config_center import make_configs_disabled_error
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.runtime.metrics import MetricsRegistry
from rollbook_registry.transport.http_connection import get_connection

CONSOLE_PATHS: Final = ("", "/index.html")
"""The paths of the Nacos console. Scripts request them to check that the server is running."""

_METHODS_WITH_BODY: Final = frozenset({"POST", "PUT", "PATCH", "DELETE"})

_RESTRICTED_ACCOUNT_ROLES: Final = frozenset({Role.POD, Role.ACCOUNT, Role.BRIDGE})
"""Service account roles that cannot change ownerless instances. This API creates only such instances."""


class AccessDenied(Exception):  # noqa: N818  # named after the response
    """Produces a 403 response with a Nacos authentication error message."""


_WITHOUT_NAMESPACE: Final = re.compile(r"^/v1/cs/configs/listener$|/ns/(operator|ops)/|/health$")
"""Paths for which the router does not resolve a namespace.

These are server-wide calls, and long polls, whose handler resolves the namespace of each entry itself.
"""


class NacosHttpApi:
    """Dispatches Nacos HTTP requests to their handlers.

    Args:
        is_healthy: Returns whether the registry is still expiring instances. Used by the health endpoints.
    """

    def __init__(
        self,
        context: NacosContext,
        udp_subscribers: NacosUdpSubscribers,
        long_polls: LongPolls,
        *,
        logins: LoginService,
        roles: RoleService,
        is_healthy: Callable[[], bool],
        authenticator: NacosAuthenticator,
        metrics: MetricsRegistry,
    ) -> None:
        settings = self._settings = context.settings
        self.prefixes = tuple(path.encode() for path in settings.nacos_subtrees)
        self.uncached_prefixes = tuple(m + path for m in (b"POST ", b"DELETE ") for path in self.prefixes)
        self._refusals = context.metrics.refusals
        self._authenticator = authenticator
        self._anonymous_uploads = RequestQueue("imports", max_running=1)
        """Uploads that are read before authentication. They must not delay those of authenticated clients."""
        self._namespace_rules = settings.namespace_rules if settings.needs_identity else NO_NAMESPACE_RULES
        self._access = context.service_access
        self._is_open = not (logins.login_required or self._namespace_rules.rules or self._access.is_enforced)
        context.subscription_sources.append(udp_subscribers.iter_subscriptions)
        self.instance_overrides = InstanceOverrides(context, max_overrides=settings.max_nacos_updates)
        switches = NacosSwitches(settings, heartbeat_interval=context.registry.settings.heartbeat_interval)
        clients = ClientHandlers(context, wall=time.time)
        table = make_call_table(
            instances=InstanceHandlers(context, self.instance_overrides, switches, udp_subscribers),
            services=ServiceHandlers(context),
            clients=clients,
            namespaces=NamespaceHandlers(context),
            server=ServerStateHandlers(context, clients, switches, is_healthy, metrics),
            users=UserHandlers(logins),
            roles=RoleHandlers(roles, logins.users, settings),
            configs=make_config_calls(context, long_polls, max_subscriptions=settings.max_subscriptions),
        )
        table |= make_admin_calls(context, table)
        table |= make_console_calls(table)
        self._has_configs = context.configs.enabled
        self._calls = {line: call for line, call in table.items() if "{" not in line}
        self._patterns = [
            (re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", line)), call)
            for line, call in table.items()
            if "{" in line
        ]
        self._user_calls = {call for line, call in table.items() if "/auth/" in line}
        self._config_calls = {call for line, call in table.items() if "/cs/" in line}
        self._paths = {line.partition(" ")[2] for line in table}
        self._fast_calls = {
            line.replace(" ", f" {prefix}", 1): (call, find_codec(line.partition(" ")[2]))
            for line, call in table.items()
            if call.has_fast_path
            for prefix in settings.nacos_prefixes
        }

    # --- requests handled by aiohttp -------------------------------------------------------------------

    def add_to_application(self, application: web.Application) -> None:
        for subtree in self._settings.nacos_subtrees:
            for path in (subtree.removesuffix("/"), subtree + "{call:.*}"):
                application.router.add_route("*", path, self.handle_http_request)
            application[ERROR_ENCODERS_KEY][subtree.split("/")[1]] = self.make_nacos_error_response

    async def handle_http_request(self, request: web.Request) -> web.StreamResponse:
        path = self._settings.strip_nacos_prefix(request.path)
        if path == STATE_PATH and not request.path.startswith(STATE_PATH):
            # Tools probe this path to choose an API version. Under a context path, they must keep using v1.
            return self._spring_error_response(request, HTTPStatus.NOT_FOUND, "No message available")
        method = "GET" if request.method == "HEAD" else request.method
        if f"{method} {path}" != RELOAD_CALL:
            return await self._handle_call(request, method=method, path=path)
        # The audit middleware skips GET requests.
        with AuditedRequest(api="nacos-http", address=request.remote or "") as audited:
            response = await self._handle_call(request, method=method, path=path)
            audited.status = response.status
            return response

    async def _handle_call(self, request: web.Request, *, method: str, path: str) -> web.StreamResponse:
        call, path_parameters = self._find_call(f"{method} {path}")
        if call is None:
            return self._unknown_call_response(request, path)
        codec = find_codec(path)
        upload_turn = contextlib.AsyncExitStack()
        try:
            parameters = await _read_parameters(request, call)
            if path_parameters:
                parameters = parameters.with_parameters(path_parameters)
            pod = get_relayed_pod(get_connection(request))
            parameters = _apply_pod_namespace(path, parameters, pod)
            describe_http_call(get_audited_request(), f"{method} {path}", parameters.values)
            client_ip = request.remote or ""
            parameters = await self._add_upload_credentials(request, call, parameters, upload_turn)
            identity = (pod and pod.identity) or await self._authenticate_request(call, parameters, request)
            CURRENT_IDENTITY.set(
                identity._replace(name=client_ip) if identity.role is Role.NACOS_ANONYMOUS else identity
            )
            context = RequestContext(
                codec.normalize(parameters),
                codec,
                identity,
                client_ip,
                request.headers.get("User-Agent", "") or request.headers.get("Client-Version", ""),
                request,
                _read_server_address(request),
                pod,
            )
            if pod is not None and pod.is_restricted and call.changes_instance and not call.admin_only:
                self._authorize_own_instance(pod, context.parameters, identity)
            else:
                self._authorize(call, method, context.parameters, identity)
            result: object = None
            if call.prepare is not None and not call.depends_on_pod:
                result = call.prepare(context.parameters, codec)(client_ip, context.user_agent, identity)
            if result is None and call.handler is not None:
                result = call.handler(context)
                if inspect.isawaitable(result):
                    result = await result
        except NacosError as error:
            self._refusals.labels("nacos_refused").inc()
            _record_rejection(request, error)
            return codec.encode_error(error).make_aiohttp_response()
        except AccessDenied as denied:
            self._refusals.labels("nacos_denied").inc()
            _record_rejection(request, denied)
            return self._spring_error_response(request, HTTPStatus.FORBIDDEN, str(denied))
        finally:
            await upload_turn.aclose()
        if isinstance(result, web.StreamResponse):
            return result
        reply = result if isinstance(result, HttpReply) else codec.encode_result(result)
        return reply.make_aiohttp_response()

    def _find_call(self, line: str) -> tuple[NacosCall | None, dict[str, str]]:
        call = self._calls.get(line)
        if call is None:
            for pattern, candidate in self._patterns:
                match = pattern.fullmatch(line)
                if match is not None:
                    return candidate, match.groupdict()
        return call, {}

    def _unknown_call_response(self, request: web.Request, path: str) -> web.Response:
        if path in CONSOLE_PATHS and request.method in {"GET", "HEAD"}:
            if get_relayed_pod(get_connection(request)) is not None:
                return web.Response(text="Rollbook is running.\n")  # The relay does not serve the console.
            return web.Response(status=302, headers={"Location": "/console"})
        if "/cs/" in path and not request.app[CONTEXT_KEY].settings.configs:
            record_http_rejection(request, make_configs_disabled_error())
            _note_pod_error(request, make_configs_disabled_error())
        if path.startswith("/v1/"):
            text = f"no such api:{request.method}:{request.path}"
            return self._spring_error_response(request, HTTPStatus.NOT_IMPLEMENTED, text)
        if path in self._paths:
            error = {
                "code": 10002,
                "message": "data access error",
                "data": f"Request method '{request.method}' not supported",
            }
            return web.Response(status=500, body=encode_json(error), content_type=JSON)
        if path.startswith("/v3/admin/"):
            unsupported = make_unsupported_error(request.method, path, has_configs=self._has_configs)
            return find_codec(path).encode_error(unsupported).make_aiohttp_response()
        return self._spring_error_response(request, HTTPStatus.NOT_FOUND, "No message available")

    def _spring_error_response(self, request: web.Request, status: HTTPStatus, message: str) -> web.Response:
        """Build the error that Spring returns for a request that never reaches a Nacos handler."""
        error = {
            "timestamp": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "status": status.value,
            "error": status.phrase,
            "message": message,
            "path": request.path,
        }
        return web.Response(status=status, body=encode_json(error), content_type=JSON)

    def make_nacos_error_response(self, request: web.Request, problem: Problem) -> web.Response:
        _note_pod_error(request, problem)
        return self.make_error_reply(request.path, problem).make_aiohttp_response()

    def make_error_reply(self, path: str, problem: Problem) -> HttpReply:
        codec = find_codec(self._settings.strip_nacos_prefix(path))
        return codec.encode_error(problem_to_nacos_error(problem))

    # --- authentication --------------------------------------------------------------------------------

    async def _add_upload_credentials(
        self, request: web.Request, call: NacosCall, parameters: Parameters, turn: contextlib.AsyncExitStack
    ) -> Parameters:
        """Look for credentials in an upload form, unless the query or a header contains them.

        They can come after the file, so the entire upload is read. It stays in memory until ``turn`` closes.
        """
        if request.content_type != MULTIPART or not (call.reads_upload and call.reads_upload(parameters)):
            return parameters
        token = extract_access_token(request.headers, parameters.values)
        if token or find_basic_credentials(request.headers) or "password" in parameters:
            return parameters
        await turn.enter_async_context(self._anonymous_uploads.take_turn())
        upload = await read_upload(request)
        names = upload.texts.keys() & {TOKEN_FIELD, TOKEN_FIELD.lower(), "username", "password"}
        return parameters.with_parameters({name: upload.texts[name] for name in names})

    async def _authenticate_request(
        self, call: NacosCall, parameters: Parameters, request: web.Request
    ) -> ClientIdentity:
        if call.is_public:
            return ANONYMOUS_NACOS_CLIENT
        headers, client_ip = request.headers, request.remote or ""
        login = parameters.get_text("username"), parameters.get_untrimmed("password")
        # When an administrator creates a user, these parameters describe the new user.
        has_login = all(login) and not (call in self._user_calls and find_basic_credentials(headers))
        try:
            return await self._authenticator.authenticate(
                headers, parameters.values, client_ip, login if has_login else None
            )
        except Problem as problem:
            if problem.status != HTTPStatus.UNAUTHORIZED:
                raise
            if call.handles_refused_logins and retries_rejected_polls(headers):
                record_http_rejection(request, problem)
                return REFUSED_NACOS_CLIENT
            raise AccessDenied(format_nacos_auth_error(problem)) from None

    def _authorize(
        self, call: NacosCall, method: str, parameters: Parameters, identity: ClientIdentity
    ) -> None:
        """Authorize any call that names a service. Calls that list services filter their own results."""
        if call.is_public:
            return
        role = identity.role
        if role is Role.NACOS_ANONYMOUS:
            if self._namespace_rules.rules and method != "GET" and "serviceName" in parameters:
                permissions.check_can_register_in_service(
                    identity, parameters.get_target_service(), self._namespace_rules
                )
        elif call.admin_only and role not in {Role.ADMINISTRATOR, Role.OPERATOR}:
            raise AccessDenied("authorization failed!")
        elif role in _RESTRICTED_ACCOUNT_ROLES and method != "GET" and call not in self._config_calls:
            permissions.check_can_act_for_owner(identity, "")
        if self._access.is_enforced and parameters.get_text("serviceName"):
            self._access.check_access(
                identity, parameters.get_target_service(), READ if method == "GET" else WRITE
            )

    def _authorize_own_instance(
        self, pod: RelayedPod, parameters: Parameters, identity: ClientIdentity
    ) -> None:
        if not parameters.get_boolean("ephemeral", default=True):
            permissions.check_can_write_record(identity, "write a persistent instance")
        permissions.check_can_register_in_service(
            identity, parameters.get_target_service(), self._namespace_rules
        )
        for ip in list_named_addresses(parameters):
            pod.check_address(ip)

    def _admit(
        self, call: NacosCall, method: str, parameters: Parameters, head: FastPathHead
    ) -> ClientIdentity:
        """Authenticate and authorize on the fast path. If this fails, aiohttp handles the request."""
        identity = self._authenticator.authenticate_from_cache(
            head.get_credential_headers(), parameters.values
        )
        if identity is None:
            raise AccessDenied
        self._authorize(call, method, parameters, identity)
        return identity

    # --- the fast path ---------------------------------------------------------------------------------

    def handle_uncached_request(self, request: FastPathRequest) -> FastPathReply:
        method_and_path, _, query = request.method_and_target.partition("?")
        if "#" in query:
            return None  # a URL parser would treat the rest as a fragment
        found = self._fast_calls.get(method_and_path)
        if found is None:
            return None
        call, codec = found
        if call.handle_entry is not None and not request.head.content_length:
            instance = read_instance_query(query, codec)
            if instance is not None:
                entry, common = instance
                identity = (
                    ANONYMOUS_NACOS_CLIENT
                    if self._is_open and not request.head.authorization
                    else self._admit_change(call, entry.service_key, common, request.head)
                )
                return identity and call.handle_entry(entry, codec, name_registrant(identity, request.peer))
        if call.handle_form is not None:
            return self._handle_form(call, call.handle_form, codec, request, query)
        handler = self.find_fast_path_handler(method_and_path, query)
        return handler(request) if handler is not None else None

    def _handle_form(
        self, call: NacosCall, handle: FormHandler, codec: V1Codec, request: FastPathRequest, query: str
    ) -> Awaitable[HttpReply] | None:
        head = request.head
        if head.content_length and not is_form_content(head.content_type):
            return None
        try:
            parameters = codec.normalize(Parameters(query, request.body.decode("latin-1")))
            return handle(parameters, codec, request.peer, self._admit(call, "POST", parameters, head))
        except NacosError, AccessDenied:
            return None

    def _admit_change(
        self, call: NacosCall, service: ServiceKey, common: Parameters, head: FastPathHead
    ) -> ClientIdentity | None:
        try:
            return self._admit(call, "POST", _with_service(common, service), head)
        except NacosError, AccessDenied:
            return None

    def find_fast_path_handler(self, method_and_path: str, query: str) -> FastPathCallable | None:
        """Return a fast-path handler for a request line, or ``None`` if aiohttp must handle the request."""
        found = self._fast_calls.get(method_and_path)
        if found is None:
            return None
        call, codec = found
        prepare = call.prepare
        if prepare is None:
            return None
        method = method_and_path.partition(" ")[0]
        admit = self._admit
        # Anyone can use the services of an open registry, but access to configurations depends on the client.
        is_open = self._is_open and call not in self._config_calls
        takes_forms = method in _METHODS_WITH_BODY
        try:
            parsed, prepared = _prepare_query(call, prepare, query, codec, is_open=is_open)
        except NacosError:
            # The query is not valid by itself, but a form body may supply the missing parameters.
            parsed, prepared = None, None

        def answer(request: FastPathRequest) -> HttpReply | None:
            head = request.head
            try:
                if takes_forms and head.content_length and is_form_content(head.content_type):
                    parameters = codec.normalize(Parameters(query, request.body.decode("latin-1")))
                    act = prepare(parameters, codec)
                elif prepared is None or parsed is None:
                    return None
                else:
                    parameters, act = parsed, prepared
                identity = (
                    ANONYMOUS_NACOS_CLIENT
                    if is_open and not head.authorization
                    else admit(call, method, parameters, head)
                )
                return act(request.peer, head.user_agent, identity)
            except NacosError, AccessDenied:
                return None

        return answer


def _record_rejection(request: web.Request, error: NacosError | AccessDenied) -> None:
    """Report the original error, because the Nacos error that replaces it does not carry the setting."""
    if isinstance(problem := error.__cause__ or error.__context__, Problem):
        record_http_rejection(request, problem)
        _note_pod_error(request, problem)


def _apply_pod_namespace(path: str, parameters: Parameters, pod: RelayedPod | None) -> Parameters:
    """Resolve the namespace of a relayed request about services or configurations."""
    if pod is None or _WITHOUT_NAMESPACE.search(path):
        return parameters
    if "/cs/" in path:
        namespace = pod.resolve_namespace(get_tenant(parameters))
    elif "/ns/" in path or path.startswith("/prometheus"):
        namespace = pod.resolve_service_namespace(parameters.get_namespace_id())
    else:
        return parameters
    return parameters.with_parameters({"tenant": namespace, "namespaceId": namespace})


def _note_pod_error(request: web.Request, problem: Problem) -> None:
    if (pod := get_relayed_pod(get_connection(request))) is not None:
        pod.note_error(problem)


def _prepare_query(
    call: NacosCall,
    prepare: Callable[[Parameters, V1Codec], PreparedCall],
    query: str,
    codec: V1Codec,
    *,
    is_open: bool,
) -> tuple[Parameters, PreparedCall]:
    """Prepare a call from its query string, and also return the parameters needed for authorization."""
    # A large fleet sends more distinct heartbeats than the request line cache can hold, so cache misses must
    # be cheap too.
    if call.prepare_entry is not None and "beat=" not in query:
        instance = read_instance_query(query, codec)
        if instance is not None:
            entry, common = instance
            if "beat" not in common:  # the parameter name may have been percent-encoded
                # An open registry does not need the service name for authorization.
                parameters = common if is_open else _with_service(common, entry.service_key)
                return parameters, call.prepare_entry(entry)
    parameters = codec.normalize(Parameters(query))
    return parameters, prepare(parameters, codec)


def _with_service(common: Parameters, service: ServiceKey) -> Parameters:
    return common.with_parameters({"serviceName": grouped_service_name(service)})


async def _read_parameters(request: web.Request, call: NacosCall) -> Parameters:
    parameters = Parameters(_read_raw_query(request), await _read_form(request, call))
    if request.content_type != MULTIPART or (call.reads_upload is not None and call.reads_upload(parameters)):
        return parameters
    fields = await _read_multipart_parameters(request, call)
    return parameters.with_parameters({**fields, **parameters.values})


async def _read_form(request: web.Request, call: NacosCall) -> str:
    if request.method not in _METHODS_WITH_BODY or not is_form_content(
        request.headers.get("Content-Type", "")
    ):
        return ""
    limit = call.max_form_bytes
    try:
        form = await read_request_body(
            request if limit == request.client_max_size else request.clone(client_max_size=limit)
        )
    except web.HTTPRequestEntityTooLarge:
        raise _make_size_error(request, call) from None
    return form.decode("latin-1")


def _make_size_error(request: web.Request, call: NacosCall) -> Problem:
    default = (
        METADATA_LIMIT if "/ns/" in request.path else f"a form must be at most {call.max_form_bytes} bytes"
    )
    return request_too_large(call.size_limit or default)


async def _read_multipart_parameters(request: web.Request, call: NacosCall) -> dict[str, str]:
    """Read a multipart form, as sent by ``curl -F``. Uploaded files are decoded as strings too."""
    fields = await read_multipart_form(
        request,
        max_bytes=call.max_form_bytes,
        too_large=_make_size_error(request, call),
        timeout=request.app[CONTEXT_KEY].settings.request_timeout,
    )
    parameters = {}
    for name, content in fields.items():
        try:
            parameters[name] = content.decode()
        except UnicodeDecodeError:
            raise invalid_request(f"form field {name} is not valid UTF-8") from None
    return parameters


def _read_raw_query(request: web.Request) -> str:
    """Return the raw query string, because aiohttp's URL parser rewrites some escapes."""
    query = request.raw_path.partition("#")[0].partition("?")[2]
    return query if query.isascii() else query.encode("utf-8", "surrogateescape").decode("latin-1")


def _read_server_address(request: web.Request) -> str:
    try:
        return f"{format_url_host(request.url.host or '')}:{request.url.port}"
    except ValueError:
        return ""  # the Host header is invalid
