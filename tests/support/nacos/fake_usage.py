"""The endpoints of the fake Nacos server that report its users, clients, and subscriptions."""

import json

from tests.support.nacos.fake_configs import read_config_key
from tests.support.nacos.fake_naming import read_service_key
from tests.support.nacos.fake_routes import RejectedError, route

from rollbook.model.identifiers import ServiceKey

CLIENT_IP = "127.0.0.1"


class FakeUsage:
    """A base class of ``FakeNacos``.

    Attributes:
        users: The names of the users.
        roles: Pairs of a role and a user.
        permissions: Triples of a role, a resource and an action.
        ai_resources: The items in the tables of Nacos 3.2, by namespace and by their name in the API's path.
        other_nodes: The addresses of the cluster's other nodes.
        clusters: The settings of instance clusters, by service and name, as Nacos 3 returns them.
    """

    def __init__(self):
        super().__init__()
        self.users, self.other_nodes, self.clusters = [], [], {}
        self.roles, self.permissions, self.ai_resources = [], [], {}

    def _wrap(self, data):
        return data if self.version > 2 else {"code": 0, "data": data}

    @route("GET /v1/auth/users", "GET /v3/auth/user/list")
    def _list_users(self, query):
        return self.paginate([{"username": name} for name in self.users], query)

    @route("GET /v1/auth/roles", "GET /v3/auth/role/list")
    def _list_roles(self, query):
        return self.paginate([{"role": role, "username": user} for role, user in self.roles], query)

    @route("GET /v1/auth/permissions", "GET /v3/auth/permission/list")
    def _list_permissions(self, query):
        fields = "role", "resource", "action"
        return self.paginate([dict(zip(fields, each, strict=True)) for each in self.permissions], query)

    @route("GET /v3/admin/ai/prompt/list")
    def _list_prompts(self, query):
        return self.paginate(self.ai_resources.get((query["namespaceId"], "prompt"), []), query)

    @route("GET /v3/admin/ai/skills/list")
    def _list_skills(self, query):
        return self.paginate(self.ai_resources.get((query["namespaceId"], "skills"), []), query)

    @route("GET /v3/admin/ai/agentspecs/list")
    def _list_agent_specs(self, query):
        return self.paginate(self.ai_resources.get((query["namespaceId"], "agentspecs"), []), query)

    @route("GET /v1/ns/service/names")
    def _list_service_names(self, _):
        found = {}
        for key in self.batches:
            found.setdefault(key.namespace, []).append(f"{key.group}@@{key.name}")
        return {"META-INF/services": found, "count": len(self.batches)}

    @route("GET /v1/core/cluster/nodes", "GET /v3/admin/core/cluster/node/list")
    def _list_nodes(self, _):
        return self._wrap([_describe_node(address) for address in (self.address, *self.other_nodes)])

    @route("GET /v1/core/cluster/self", "GET /v3/admin/core/cluster/node/self")
    def _show_own_node(self, _):
        return self._wrap(_describe_node(self.address) | {"extendInfo": {"version": self.release}})

    @route("GET /v2/core/loader/current", "GET /v3/admin/core/loader/current")
    def _list_connections(self, _):
        return {
            str(id(each)): {
                "metaInfo": {
                    "clientIp": each.client_ip,
                    "remoteIp": CLIENT_IP,
                    "version": each.setup["clientVersion"],
                    "labels": each.setup["labels"],
                }
            }
            for each in self.connections
            if each.setup
        }

    def _find_clients(self):
        clients = [*self.connections, *(client for batches in self.batches.values() for client in batches)]
        return {str(id(client)): client for client in clients}

    def _name_service(self, key):
        names = ("namespaceId", "groupName") if self.version > 2 else ("namespace", "group")
        return dict(zip((*names, "serviceName"), key, strict=True))

    @route("GET /v2/ns/client/list", "GET /v3/admin/ns/client/list")
    def _list_clients(self, _):
        return self._wrap([*self._find_clients()])

    def _find_client(self, query):
        if query["clientId"] not in (clients := self._find_clients()):
            raise RejectedError(404, '{"code":20004,"message":"resource not found"}')
        return clients[query["clientId"]]

    @route("GET /v2/ns/client/subscribe/list", "GET /v3/admin/ns/client/subscribe/list")
    def _list_subscriptions(self, query):
        client = self._find_client(query)
        found = []
        for key in getattr(client, "subscriptions", ()):
            if isinstance(key, ServiceKey):
                address = {"address" if self.version > 2 else "addr": client.client_ip}
                info = {"agent": client.setup["clientVersion"], **address}
                found.append(self._name_service(key) | {"subscriberInfo": info})
        return self._wrap(found)

    @route("GET /v2/ns/client/publish/list", "GET /v3/admin/ns/client/publish/list")
    def _list_registrations(self, query):
        client, field = (
            self._find_client(query),
            "publisherInfo" if self.version > 2 else "registeredInstance",
        )
        return self._wrap(
            [
                self._name_service(key) | {field: {"ip": host["ip"], "port": host["port"]}}
                for key, batches in self.batches.items()
                for host in batches.get(client, ())
            ]
        )

    @route("GET /v1/cs/communication/configWatchers", "GET /v3/admin/cs/config/listener")
    def _list_listeners(self, query):
        found = {c.client_ip: "" for c in self.connections if read_config_key(query) in c.subscriptions}
        return {"listenersStatus" if self.version > 2 else "lisentersGroupkeyStatus": found}

    @route("PUT /v1/ns/cluster", "PUT /v3/admin/ns/cluster")
    def _update_cluster(self, query):
        self.clusters[read_service_key(query), query["clusterName"]] = {
            "healthChecker": json.loads(query["healthChecker"]),
            "healthyCheckPort": int(query["checkPort"]),
            "useInstancePortForCheck": query["useInstancePort4Check"] == "true",
        }
        return "ok"

    @route("GET /v1/ns/catalog/service", "GET /v3/admin/ns/service")
    def _show_service(self, query):
        key = read_service_key(query)
        default = {"healthChecker": {"type": "TCP"}, "healthyCheckPort": 80, "useInstancePortForCheck": True}
        names = {host["clusterName"] for host in self.list_hosts(key)}
        clusters = {name: self.clusters.get((key, name), default) for name in names}
        service = {
            "protectThreshold": self.thresholds.get(key, 0),
            "metadata": self.service_metadata.get(key, {}),
        }
        if self.version > 2:
            return service | {"clusterMap": clusters}
        return {
            "service": service,
            "clusters": [
                {
                    "name": name,
                    "healthChecker": cluster["healthChecker"],
                    "defaultCheckPort": cluster["healthyCheckPort"],
                    "useIPPort4Check": cluster["useInstancePortForCheck"],
                }
                for name, cluster in clusters.items()
            ],
        }

    @route("GET /v1/ns/catalog/instances", "GET /v3/admin/ns/instance/list")
    def _list_cluster(self, query):
        hosts = [
            h for h in self.list_hosts(read_service_key(query)) if h["clusterName"] == query["clusterName"]
        ]
        return hosts if self.version > 2 else {"count": len(hosts), "list": hosts[: self.max_page_size]}


def _describe_node(address):
    ip, _, port = address.rpartition(":")
    return {"ip": ip, "port": int(port)}
