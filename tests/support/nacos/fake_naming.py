"""The service discovery part of the fake Nacos server."""

import base64
import itertools
import json
import time

import msgspec
from tests.support.nacos.fake_routes import RejectedError, route, rpc

from rollbook.model.identifiers import ServiceKey
from rollbook_common.nacos.messages import GrpcInstance

MAX_METADATA_LENGTH = 1024
MAX_MESSAGE_BYTES = 10 * 2**20
EDIT_LIFETIME = 60
UNHEALTHY_AFTER, REMOVE_AFTER = 15, 30
ORPHAN_LIFETIME = 180
"""Seconds for which the other nodes keep a dead node's clients (``nacos.naming.client.expired.time``)."""

_DEFAULTS = {
    "weight": 1.0,
    "healthy": True,
    "enabled": True,
    "ephemeral": True,
    "clusterName": "DEFAULT",
    "metadata": {},
}


class FakeNaming:
    """A base class of ``FakeNacos``.

    Attributes:
        batches: The instances of each service, by the client that registered them.
        persistent: Services that reject ephemeral instances.
        offline: The ``(ip, port)`` pairs that an operator has taken offline.
        edits: An operator's changes, by service, IP address, port, and cluster. They outlast the instance.
        edit_timers: When each edit lost its instance. Only instances outside a batch start and cancel timers.
        thresholds: The protection threshold of each service whose settings have been saved.
        service_metadata: The metadata of those services.
        only_adds: Whether a batch only adds instances, as in r-nacos.
        largest_replication: The size of the largest message that would have replicated a client.
            Other nodes reject a message above ``MAX_MESSAGE_BYTES``.
    """

    def __init__(self):
        super().__init__()
        self.batches, self.edits, self.thresholds, self.service_metadata = {}, {}, {}, {}
        self.persistent, self.offline = set(), set()
        self.only_adds = False
        self.largest_replication = 0
        self.edit_timers, self._heartbeats, self._singles = {}, {}, {}
        self._orphaned_at = {}
        self._skipped_seconds = 0
        self._replicated_sizes = {}
        self._clock = itertools.count(1)

    def register(self, service, instances, *, client=None):
        """Replace the instances that a client, by default a native application, has registered."""
        hosts = msgspec.to_builtins(list(instances))
        self._singles.pop((service, client), None)
        self.batches.setdefault(service, {})[client] = [
            _DEFAULTS | {name: value for name, value in host.items() if value is not None} for host in hosts
        ]
        self.push_service(service)

    def instances(self, service):
        """Return the instances that subscribers see."""
        return msgspec.convert(self._describe_service(service)["hosts"], list[GrpcInstance])

    def push_service(self, service):
        """Notify subscribers. Call this after changing ``offline`` or ``thresholds``."""
        for connection in self.connections:
            if service in connection.subscriptions:
                connection.push("NotifySubscriberRequest", serviceInfo=self._describe_service(service))

    def kill_node(self, connections):
        """Break the connections of a node that dies. Their instances stay registered on the other nodes."""
        for connection in connections:
            self._orphaned_at[connection] = self._read_time()
            connection.transport.abort()

    def remove_instances_of(self, client):
        if client in self._orphaned_at:
            return
        for service in self.batches:
            self._deregister(service, client)

    def pass_time(self, seconds):
        """Skip ahead, and run the periodic tasks that expire edits, 1.x clients, and orphaned clients."""
        self._skipped_seconds += seconds
        now = self._read_time()
        for (service, client), heard_at in list(self._heartbeats.items()):
            if now - heard_at > REMOVE_AFTER:
                self._deregister(service, client)
            elif now - heard_at > UNHEALTHY_AFTER:
                self.batches[service][client][0]["healthy"] = False
                self.push_service(service)
        for client, orphaned_at in list(self._orphaned_at.items()):
            if now - orphaned_at > ORPHAN_LIFETIME:
                del self._orphaned_at[client]
                self.remove_instances_of(client)
        for address, started_at in list(self.edit_timers.items()):
            if now - started_at > EDIT_LIFETIME:
                del self.edit_timers[address], self.edits[address]  # Nacos does not push this change

    def _read_time(self):
        return time.monotonic() + self._skipped_seconds

    def _register_single(self, service, host, client):
        self.register(service, [host], client=client)
        (host,) = self.batches[service][client]
        address = self._singles[service, client] = service, host["ip"], host["port"], host["clusterName"]
        self.edit_timers.pop(address, None)

    def _deregister(self, service, client):
        self._heartbeats.pop((service, client), None)
        if (address := self._singles.pop((service, client), None)) in self.edits:
            self.edit_timers.setdefault(address, self._read_time())
        if self.batches.get(service, {}).pop(client, None):
            self.push_service(service)

    def list_hosts(self, service):
        """Return all instances, including disabled ones, with the operator's edits applied."""
        hosts = {}
        for host in itertools.chain(*self.batches.get(service, {}).values()):
            edit = self.edits.get((service, host["ip"], host["port"], host["clusterName"]), {})
            edited = host | edit | {"metadata": host["metadata"] | edit.get("metadata", {})}
            edited["enabled"] &= (host["ip"], host["port"]) not in self.offline
            hosts[json.dumps(edited, sort_keys=True)] = edited  # only identical instances are merged
        return list(hosts.values())

    def _describe_service(self, service, *, healthy_only=False):
        hosts = [host for host in self.list_hosts(service) if host["enabled"]]
        hosts = [host for host in hosts if host["healthy"] or not healthy_only]
        healthy = sum(host["healthy"] for host in hosts)
        is_protected = bool(hosts) and healthy <= self.thresholds.get(service, -1) * len(hosts)
        return {
            "name": service.name,
            "groupName": service.group,
            "hosts": [host | {"healthy": is_protected or host["healthy"]} for host in hosts],
            "lastRefTime": next(self._clock),
            "reachProtectionThreshold": is_protected,
        }

    def _check_kind(self, service, *, persistent):
        """Create the service if necessary. Its first instance decides whether it is persistent."""
        # Nacos removes an ephemeral service after a minute without clients. An empty batch prevents that.
        if persistent and not self.batches.get(service):
            self.persistent.add(service)
        if persistent != (service in self.persistent):
            kind, other = ("ephemeral", "persistent") if persistent else ("persistent", "ephemeral")
            message = f"Current service {service.name} is {kind} service, can't register {other} instance."
            raise RejectedError(400, message)

    # --- gRPC --------------------------------------------------------------------------------------------

    @rpc("ServiceListRequest")
    def _list_group(self, _, body):
        names = [key.name for key in self.batches if key[:2] == read_service_key(body)[:2]]
        return {"count": len(names), "serviceNames": names}

    @rpc("ServiceQueryRequest")
    def _query_service(self, _, body):
        return {
            "serviceInfo": self._describe_service(
                read_service_key(body), healthy_only=body.get("healthyOnly")
            )
        }

    @rpc("SubscribeServiceRequest")
    def _subscribe(self, connection, body):
        service = read_service_key(body)
        (connection.subscriptions.add if body["subscribe"] else connection.subscriptions.discard)(service)
        return self._query_service(connection, body)

    @rpc("InstanceRequest")
    def _register_instance(self, connection, body):
        service = read_service_key(body)
        if body["type"] == "registerInstance":
            self._check_kind(service, persistent=False)
            self._register_single(service, body["instance"], connection)
        else:
            self._deregister(service, connection)  # this removes a whole batch too
        return {"type": body["type"]}

    @rpc("BatchInstanceRequest")
    def _register_batch(self, connection, body):
        service, hosts = read_service_key(body), body["instances"]
        if any(sum(map(len, itertools.chain(*h["metadata"].items()))) > MAX_METADATA_LENGTH for h in hosts):
            raise RejectedError(
                400,
                "Param check invalid:Param 'Metadata' is illegal, the param length should not exceed 1024.",
            )
        self._check_kind(service, persistent=False)
        if self.only_adds:
            named = {(host["ip"], host["port"]) for host in hosts}
            previous = self.batches.get(service, {}).get(connection, ())
            kept = [host for host in previous if (host["ip"], host["port"]) not in named]
            hosts = kept if body["type"] == "deregisterInstance" else kept + hosts
            hosts = [host | {"instanceId": f"{host['ip']}#{host['port']}"} for host in hosts]
        self.register(service, hosts, client=connection)
        self._replicated_sizes[connection, service] = measure_replication(service, hosts)
        published = (key for key, batches in self.batches.items() if connection in batches)
        size = sum(self._replicated_sizes.get((connection, key), 0) for key in published)
        self.largest_replication = max(self.largest_replication, size)
        return {"type": "registerInstance" if self.only_adds else body["type"]}

    # --- HTTP --------------------------------------------------------------------------------------------

    @route("GET /v1/ns/catalog/services", "GET /v3/admin/ns/service/list")
    def _list_services(self, query):
        namespace = query.get("namespaceId") or "public"
        items = [
            {"name": key.name, "groupName": key.group, "ipCount": len(self.list_hosts(key))}
            for key in self.batches
            if key.namespace == namespace
        ]
        page = self.paginate(items, query)
        return page if self.version > 2 else {"count": len(items), "serviceList": page["pageItems"]}

    @route("GET /v2/ns/catalog/instances")
    def _list_all_instances(self, query):
        hosts = self.list_hosts(read_service_key(query))
        return {"code": 0, "data": {"count": len(hosts)} | ({"instances": hosts} if hosts else {})}

    @route("POST /v1/ns/instance", "POST /v3/admin/ns/instance")
    def _register_over_http(self, query):
        service, host = read_service_key(query), _read_host(query)
        host["ephemeral"] = query.get("ephemeral") != "false"
        self._check_kind(service, persistent=not host["ephemeral"])
        client = host["ip"], host["port"]
        self._register_single(service, host, client)
        if host["ephemeral"]:
            self._heartbeats[service, client] = self._read_time()
        return "ok"

    @route("DELETE /v1/ns/instance", "DELETE /v3/admin/ns/instance")
    def _deregister_over_http(self, query):
        self._deregister(read_service_key(query), (query["ip"], int(query["port"])))
        return "ok"

    @route("PUT /v1/ns/instance", "PUT /v3/admin/ns/instance")
    def _edit_instance(self, query):
        service, host = read_service_key(query), _read_host(query)
        if service not in self.batches:
            raise RejectedError(400, f"service not found, namespace: {service.namespace}")
        edit = {name: host[name] for name in ("weight", "enabled", "metadata")}
        self.edits[service, host["ip"], host["port"], host["clusterName"]] = edit
        self.push_service(service)
        return "ok"

    @route("POST /v1/ns/service", "POST /v3/admin/ns/service")
    def _create_service(self, query):
        service = read_service_key(query)
        if service in self.batches:
            raise RejectedError(400, f"specified service {service.name} already exists!")
        self.batches[service] = {}
        self.persistent.add(service)
        return self._update_service(query)

    @route("PUT /v1/ns/service", "PUT /v3/admin/ns/service")
    def _update_service(self, query):
        service = read_service_key(query)
        if service not in self.batches:
            raise RejectedError(400, f"service {service.name} not found!")
        self.thresholds[service] = float(query.get("protectThreshold", 0))
        self.service_metadata[service] = json.loads(query.get("metadata") or "{}")
        self.push_service(service)
        return "ok"


def read_service_key(fields):
    """Return the service that a gRPC body or an HTTP query names."""
    group, _, name = fields["serviceName"].rpartition("@@")
    namespace = fields.get("namespace") or fields.get("namespaceId") or "public"
    return ServiceKey(namespace, group or fields.get("groupName") or "DEFAULT_GROUP", name)


def measure_replication(service, hosts):
    """Return the bytes that a batch adds to its client's replication message. Only ASCII text is exact."""
    records = []
    for host in hosts:
        ip, port, cluster = host["ip"], host["port"], host["clusterName"]
        id_ = host.get("instanceId") or f"{ip}#{port}#{cluster}#{service.group}@@{service.name}"
        data = host["metadata"] | {"customInstanceId": id_}
        record = {"ip": ip, "port": port, "healthy": True, "cluster": cluster, "extendDatum": data}
        records.append(record | {"metadataId": f"{ip}:{port}:{cluster}"})
    return len(base64.b64encode(json.dumps([service, records], separators=(",", ":")).encode()))


def _read_host(query):
    return {
        "ip": query["ip"],
        "port": int(query["port"]),
        "clusterName": query.get("clusterName", "DEFAULT"),
        "weight": float(query.get("weight", 1)),
        "healthy": query.get("healthy") != "false",
        "enabled": query.get("enabled") != "false",
        "metadata": json.loads(query.get("metadata") or "{}"),
    }
