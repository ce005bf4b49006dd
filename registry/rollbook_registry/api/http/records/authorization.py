"""Authorizes requests to write durable records."""

from rollbook.model import EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import EPOCH_HEADER, KUBERNETES_NAMESPACE_HEADER
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.auth.core import permissions


class RecordAuthorizer:
    def __init__(self, context: ApiContext) -> None:
        self._namespace_rules = context.settings.namespace_rules
        self._records = context.registry.catalog.durable_records
        self._access = context.service_access

    async def authorize_offline(self, request: ApiRequest, ref: EntryRef) -> None:
        identity = await request.authenticate()
        is_persistent = ref in self._records.persistent_instances
        owner = self._access.find_protected_owner(identity, ref.owner)
        self._access.check_can_remove(identity, ref.service_key, owner, is_persistent=is_persistent)

    async def authorize_service(
        self, request: ApiRequest, action: str, key: ServiceKey, owner: str = ""
    ) -> None:
        identity = await request.authenticate()
        if is_operator_request(request):
            permissions.check_is_administrator(identity, action)  # such a write can replace anyone's record
        self._access.check_can_write_record(identity, key, action, owner)
        await request.check_namespace_known(key.namespace, identity)

    def check_namespace_rules(self, request: ApiRequest, key: ServiceKey) -> None:
        """Apply the same namespace rules to a custom resource as to pods in its Kubernetes namespace."""
        kubernetes_namespace = request.headers.get(KUBERNETES_NAMESPACE_HEADER)
        if kubernetes_namespace is not None:
            self._namespace_rules.check_registration(kubernetes_namespace, key)


def is_operator_request(request: ApiRequest) -> bool:
    return EPOCH_HEADER in request.headers
