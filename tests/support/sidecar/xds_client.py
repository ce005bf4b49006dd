"""A scriptable xDS client that uses Envoy's generated classes, and gRPC backends for real clients."""

import asyncio
import collections
import contextlib
import queue
from concurrent.futures import ThreadPoolExecutor

import grpc
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import (
    HttpConnectionManager,
)
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from tests.support.timeouts import TIMEOUT

from rollbook_common.grpc.xds_bootstrap import make_xds_bootstrap

ADS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
LDS = "type.googleapis.com/envoy.config.listener.v3.Listener"
CDS = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
EDS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

_NO_PROXY = ("grpc.enable_http_proxy", 0)


class AdsStream:
    """One discovery stream, which acknowledges nothing unless the test does."""

    def __init__(self, port: int, method: str = ADS, *, window: int = 0) -> None:
        fixed_window = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", window)] if window else []
        self._channel = grpc.insecure_channel(f"127.0.0.1:{port}", [_NO_PROXY, *fixed_window])
        self._requests = queue.SimpleQueue()
        call = self._channel.stream_stream(method, response_deserializer=DiscoveryResponse.FromString)
        self._responses = call(iter(self._requests.get, None), timeout=4 * TIMEOUT)
        self.nonce = self.version = ""

    def __enter__(self):
        return self

    def __exit__(self, *exc: object) -> None:
        self._requests.put(None)
        self._channel.close()

    def send_bytes(self, data: bytes) -> None:
        self._requests.put(data)

    def request(self, *names: str, type_url: str = EDS, **fields) -> None:
        request = DiscoveryRequest(type_url=type_url, resource_names=names, **fields)
        self.send_bytes(request.SerializeToString())

    def acknowledge(self, *names: str, **fields) -> None:
        self.request(*names, response_nonce=self.nonce, **fields)

    async def receive(self) -> DiscoveryResponse:
        response = await asyncio.wait_for(asyncio.to_thread(next, self._responses, None), TIMEOUT)
        self.nonce, self.version = response.nonce, response.version_info
        return response

    async def receive_endpoints(self) -> tuple[str, list[int]]:
        """Return the target and the ports of the next endpoint list."""
        (resource,) = (await self.receive()).resources
        assignment = ClusterLoadAssignment()
        assert resource.Unpack(assignment)
        endpoints = (each.endpoint for locality in assignment.endpoints for each in locality.lb_endpoints)
        return assignment.cluster_name, sorted(each.address.socket_address.port_value for each in endpoints)

    async def receive_routes(self) -> dict[str, dict[str, float]]:
        """Return each cluster's fraction of the calls for every target in the next list of listeners."""
        response, routes = await self.receive(), {}
        assert response.type_url == LDS
        for resource in response.resources:
            listener = Listener.FromString(resource.value)
            manager = HttpConnectionManager.FromString(listener.api_listener.api_listener.value)
            action, *unreachable = (each.route for each in manager.route_config.virtual_hosts[0].routes)
            total = action.weighted_clusters.total_weight.value
            shares = {each.name: each.weight.value / total for each in action.weighted_clusters.clusters}
            routes[listener.name] = (shares or {action.cluster: 1}) | {
                each.cluster: 0 for each in unreachable
            }
        return routes

    async def synchronize(self) -> None:
        """Wait until the server has handled all requests, and check that it has sent nothing else."""
        nonce = self.nonce
        self.request(type_url=CDS)
        self.request("probe", type_url=CDS)
        while not (response := await self.receive()).resources:
            assert response.type_url == CDS
        assert response.type_url == CDS
        self.nonce = nonce


class Backend:
    """A gRPC server on loopback that responds to ``/test.Backend/Port`` with its port."""

    def __init__(self) -> None:
        handler = grpc.unary_unary_rpc_method_handler(lambda *_: b"%d" % self.port)
        service = grpc.method_handlers_generic_handler("test.Backend", {"Port": handler})
        self._server = grpc.server(ThreadPoolExecutor(1), [service], options=[("grpc.so_reuseport", 0)])
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        self._server.start()

    def stop(self) -> None:
        self._server.stop(None).wait()


class XdsChannel(contextlib.AbstractContextManager):
    """A grpcio channel to ``xds:///TARGET``."""

    def __init__(self, xds_port: int, target: str) -> None:
        # The environment variable would apply to the whole process, so pass the bootstrap for each channel.
        bootstrap = ("grpc.TEST_ONLY_DO_NOT_USE_IN_PROD.xds_bootstrap_config", make_xds_bootstrap(xds_port))
        self._channel = grpc.insecure_channel(f"xds:///{target}", [bootstrap, _NO_PROXY])
        self._call = self._channel.unary_unary("/test.Backend/Port")

    def __exit__(self, *exc: object) -> None:
        self._channel.close()

    async def call(self, times: int = 1) -> collections.Counter[int]:
        """Count the calls that each port has served."""
        ports = (int(self._call(b"", timeout=TIMEOUT)) for _ in range(times))
        return await asyncio.to_thread(collections.Counter, ports)

    async def reaches(self, *backends: Backend) -> None:
        """Wait until a series of calls reaches exactly these backends. No call may fail in the meantime."""
        async with asyncio.timeout(TIMEOUT):
            while set(await self.call(40)) != {backend.port for backend in backends}:
                pass
