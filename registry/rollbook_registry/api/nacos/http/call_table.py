"""The routing table of the Nacos HTTP API, which maps each method and path under ``/nacos`` to a handler."""

from rollbook_registry.api.nacos.http.call_types import Handler, NacosCall
from rollbook_registry.api.nacos.http.clients import ClientHandlers
from rollbook_registry.api.nacos.http.health_and_switches import ServerStateHandlers
from rollbook_registry.api.nacos.http.instances import InstanceHandlers
from rollbook_registry.api.nacos.http.namespaces import NamespaceHandlers
from rollbook_registry.api.nacos.http.roles import RoleHandlers
from rollbook_registry.api.nacos.http.services import ServiceHandlers
from rollbook_registry.api.nacos.http.users import UserHandlers


def _public(handler: Handler) -> NacosCall:
    return NacosCall(handler, is_public=True)


def _admin(handler: Handler) -> NacosCall:
    return NacosCall(handler, admin_only=True)


def make_call_table(
    instances: InstanceHandlers,
    services: ServiceHandlers,
    clients: ClientHandlers,
    namespaces: NamespaceHandlers,
    server: ServerStateHandlers,
    users: UserHandlers,
    roles: RoleHandlers,
    configs: dict[str, NacosCall | Handler],
) -> dict[str, NacosCall]:
    """Build the table, keyed by method and path. ``{name}`` in a path captures the parameter ``name``."""
    register = NacosCall(
        instances.register_persistent_instance,
        instances.prepare_registration,
        handle_entry=instances.register_entry,
        changes_instance=True,
    )
    register_v3 = NacosCall(
        instances.register_persistent_instance, instances.prepare_v3_registration, changes_instance=True
    )
    deregister = NacosCall(
        instances.deregister_instance, handle_entry=instances.deregister_entry, changes_instance=True
    )
    update = NacosCall(instances.update_instance, changes_instance=True)
    patch = NacosCall(instances.patch_instance, changes_instance=True)
    put_metadata = NacosCall(instances.put_metadata, changes_instance=True)
    delete_metadata = NacosCall(instances.delete_metadata, changes_instance=True)
    list_instances = NacosCall(
        instances.stream_instance_list, instances.prepare_instance_list, depends_on_pod=True
    )
    table: dict[str, NacosCall | Handler] = {
        # Instances
        "POST /v1/ns/instance": register,
        "POST /v2/ns/instance": register,
        "POST /v3/client/ns/instance": register_v3,
        "DELETE /v1/ns/instance": deregister,
        "DELETE /v2/ns/instance": deregister,
        "DELETE /v3/client/ns/instance": deregister,
        "PUT /v1/ns/instance": update,
        "PUT /v2/ns/instance": update,
        "PATCH /v1/ns/instance": patch,
        "PATCH /v2/ns/instance": patch,
        "GET /v1/ns/instance": instances.describe_instance,
        "GET /v2/ns/instance": instances.describe_instance,
        "GET /v1/ns/instance/list": list_instances,
        "GET /v2/ns/instance/list": list_instances,
        "GET /v3/client/ns/instance/list": instances.list_hosts,
        "PUT /v1/ns/instance/beat": NacosCall(
            prepare=instances.prepare_heartbeat,
            prepare_entry=instances.prepare_light_heartbeat,
            changes_instance=True,
        ),
        "PUT /v2/ns/instance/beat": NacosCall(prepare=instances.prepare_heartbeat, changes_instance=True),
        "PUT /v1/ns/instance/metadata/batch": put_metadata,
        "PUT /v2/ns/instance/metadata/batch": put_metadata,
        "DELETE /v1/ns/instance/metadata/batch": delete_metadata,
        "DELETE /v2/ns/instance/metadata/batch": delete_metadata,
        "GET /v1/ns/instance/statuses": instances.list_instance_statuses,
        "PUT /v1/ns/health": instances.set_instance_health,
        "PUT /v1/ns/health/instance": instances.set_instance_health,
        "PUT /v2/ns/health": instances.set_instance_health,
        "PUT /v2/ns/health/instance": instances.set_instance_health,
        # Services
        "POST /v1/ns/service": services.create_service,
        "POST /v2/ns/service": services.create_service,
        "PUT /v1/ns/service": services.update_service,
        "PUT /v2/ns/service": services.update_service,
        "DELETE /v1/ns/service": services.delete_service,
        "DELETE /v2/ns/service": services.delete_service,
        "GET /v1/ns/service": services.describe_service_v1,
        "GET /v2/ns/service": services.describe_service_v2,
        "GET /v1/ns/service/list": services.list_service_names_v1,
        "GET /v2/ns/service/list": services.list_service_names_v2,
        "GET /v1/ns/service/subscribers": services.list_subscribers,
        "GET /v1/ns/catalog/services": services.list_service_catalog,
        "GET /v1/ns/catalog/service": services.describe_service_clusters,
        "GET /v1/ns/catalog/instances": services.list_cluster_instances,
        "GET /v2/ns/catalog/instances": services.list_filtered_instances,
        "PUT /v1/ns/cluster": services.update_cluster,
        "GET /prometheus": services.list_prometheus_targets,
        "GET /prometheus/namespaceId/{namespaceId}": services.list_prometheus_targets,
        "GET /prometheus/namespaceId/{namespaceId}/service/{service}": services.list_prometheus_targets,
        # Clients
        "GET /v2/ns/client/list": _admin(clients.list_client_ids),
        "GET /v2/ns/client": _admin(clients.describe_client),
        "GET /v2/ns/client/publish/list": _admin(clients.list_client_instances),
        "GET /v2/ns/client/subscribe/list": _admin(clients.list_client_subscriptions),
        "GET /v2/ns/client/service/publisher/list": _admin(clients.list_service_publishers),
        "GET /v2/ns/client/service/subscriber/list": _admin(clients.list_service_subscribers),
        "GET /v3/admin/ns/client": _admin(clients.describe_client_v3),
        "GET /v3/admin/ns/client/publish/list": _admin(clients.list_client_instances_v3),
        "GET /v3/admin/ns/client/subscribe/list": _admin(clients.list_client_subscriptions_v3),
        "GET /v3/admin/ns/client/service/publisher/list": _admin(clients.list_service_publishers_v3),
        "GET /v3/admin/ns/client/service/subscriber/list": _admin(clients.list_service_subscribers_v3),
        "GET /v2/core/loader/reloadCurrent": _admin(clients.reload_connections),
        # Namespaces
        "GET /v1/console/namespaces": namespaces.show_namespaces_v1,
        "POST /v1/console/namespaces": _admin(namespaces.create_nacos_namespace),
        "PUT /v1/console/namespaces": _admin(namespaces.update_nacos_namespace),
        "DELETE /v1/console/namespaces": _admin(namespaces.delete_nacos_namespace),
        "GET /v2/console/namespace/list": namespaces.list_nacos_namespaces,
        "GET /v2/console/namespace": _admin(namespaces.describe_nacos_namespace),
        "POST /v2/console/namespace": _admin(namespaces.create_nacos_namespace),
        "PUT /v2/console/namespace": _admin(namespaces.update_nacos_namespace),
        "DELETE /v2/console/namespace": _admin(namespaces.delete_nacos_namespace),
        "GET /v3/admin/core/namespace/list": namespaces.list_nacos_namespaces_v3,
        "GET /v3/admin/core/namespace/check": namespaces.count_nacos_namespace,
        "GET /v3/admin/core/namespace": _admin(namespaces.describe_nacos_namespace_v3),
        "POST /v3/admin/core/namespace": _admin(namespaces.create_nacos_namespace),
        "PUT /v3/admin/core/namespace": _admin(namespaces.update_nacos_namespace),
        "DELETE /v3/admin/core/namespace": _admin(namespaces.delete_nacos_namespace),
        # Server state
        "GET /v1/ns/operator/metrics": _public(server.describe_metrics),
        "GET /v2/ns/operator/metrics": _public(server.describe_metrics),
        "GET /v2/ns/ops/metrics": _public(server.describe_metrics),
        "GET /v3/admin/ns/ops/metrics": _public(server.describe_metrics),
        "GET /v1/ns/operator/switches": _public(server.describe_switches),
        "GET /v2/ns/operator/switches": _public(server.describe_switches),
        "GET /v2/ns/ops/switches": _public(server.describe_switches),
        "PUT /v1/ns/operator/switches": _admin(server.set_switch),
        "PUT /v2/ns/operator/switches": _admin(server.set_switch),
        "PUT /v2/ns/ops/switches": _admin(server.set_switch),
        "GET /v1/console/server/state": _public(server.describe_server),
        "GET /v3/admin/core/state": _public(server.describe_server),
        "GET /v3/admin/core/cluster/node/list": _admin(server.list_nodes),
        "GET /v1/console/health/liveness": _public(server.show_health),
        "GET /v1/console/health/readiness": _public(server.show_health),
        "GET /v2/console/health/liveness": _public(server.show_health),
        "GET /v2/console/health/readiness": _public(server.show_health),
        "GET /v3/admin/core/state/liveness": _public(server.show_health),
        "GET /v3/admin/core/state/readiness": _public(server.show_health),
        "GET /v3/admin/core/ops/readiness": _public(server.show_health),  # used by the Java maintainer client
        "GET /actuator": _public(server.list_actuator_links),
        "GET /actuator/prometheus": _public(server.show_prometheus_metrics),
        "GET /actuator/health": _public(server.show_actuator_health),
        "GET /serverlist": _public(server.list_servers),
        # Users
        "POST /v1/auth/login": _public(users.handle_login),
        "POST /v1/auth/users/login": _public(users.handle_login),
        "POST /v3/auth/user/login": _public(users.handle_login),
        "POST /v1/auth/users/admin": _public(users.create_first_admin),
        "POST /v1/auth/users": users.create_nacos_user,
        "PUT /v1/auth/users": users.update_nacos_user,
        "DELETE /v1/auth/users": users.delete_nacos_user,
        "GET /v1/auth/users": users.list_nacos_users,
        "GET /v1/auth/users/search": users.search_nacos_users,
        "POST /v3/auth/user/admin": _public(users.create_first_admin),
        "POST /v3/auth/user": users.create_nacos_user,
        "PUT /v3/auth/user": users.update_nacos_user,
        "DELETE /v3/auth/user": users.delete_nacos_user,
        "GET /v3/auth/user/list": users.list_nacos_users,
        "GET /v3/auth/user/search": users.search_nacos_users,
        # Roles
        "GET /v1/auth/roles": roles.list_nacos_roles,
        "GET /v1/auth/roles/search": roles.search_nacos_roles,
        "POST /v1/auth/roles": roles.add_nacos_role,
        "DELETE /v1/auth/roles": roles.delete_nacos_role,
        "GET /v1/auth/permissions": roles.show_nacos_permissions,
        "POST /v1/auth/permissions": roles.add_nacos_permission,
        "DELETE /v1/auth/permissions": roles.delete_nacos_permission,
        "GET /v3/auth/role/list": roles.list_nacos_roles,
        "GET /v3/auth/role/search": roles.search_nacos_roles,
        "POST /v3/auth/role": roles.add_nacos_role,
        "DELETE /v3/auth/role": roles.delete_nacos_role,
        "GET /v3/auth/permission/list": roles.list_nacos_permissions,
        "GET /v3/auth/permission": roles.has_nacos_permission,
        "POST /v3/auth/permission": roles.add_nacos_permission,
        "DELETE /v3/auth/permission": roles.delete_nacos_permission,
        # Configurations
        **configs,
    }
    return {line: call if isinstance(call, NacosCall) else NacosCall(call) for line, call in table.items()}
