"""Tests that instances with port 0, such as Dubbo consumers, are discoverable but receive no traffic."""


async def test_instance_with_port_0_is_listed_but_gets_no_traffic(registry, run, instance, service):
    registry.lists[service("orders")] = [instance(0), instance(81)]
    registry.lists[service("consumers")] = [instance(0)]
    async with run(registry.address) as caller:
        _, listed = await caller.get("/services/orders")
        assert sorted(i["port"] for i in listed["instances"]) == [0, 81]
        for _ in range(10):
            _, picked = await caller.get("/services/orders/pick")
            assert picked["port"] == 81
        for path in ("/services/consumers/pick", "/proxy/consumers/"):
            response, problem = await caller.get(path)
            assert (response.status, problem["code"]) == (503, "no_instance")
        _, problem = await caller.get("/services/consumers/pick")
        assert (
            "no eligible instance (1 registered); an eligible instance is healthy and enabled, "
            "and has a nonzero weight and port"
        ) in problem["detail"]
