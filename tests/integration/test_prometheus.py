"""A real Prometheus discovers scrape targets in the registry and picks up changes."""

from tests.support.programs import prometheus_server
from tests.support.registry.catalog import an_entry

from rollbook import Client


def make_scrape_config(registry, **discovery):
    return {
        "job_name": "book",
        "http_sd_configs": [{"url": f"{registry.url}/prometheus/sd", "refresh_interval": "1s", **discovery}],
        "relabel_configs": [
            {"action": "keep", "source_labels": ["__meta_rollbook_enabled"], "regex": "true"},
            {"source_labels": ["__meta_rollbook_service"], "target_label": "service"},
            {"source_labels": ["__meta_rollbook_metadata_app_version"], "target_label": "version"},
        ],
    }


def rollbook_labels(labels):
    return {
        k.removeprefix("__meta_rollbook_"): v for k, v in labels.items() if k.startswith("__meta_rollbook_")
    }


async def test_prometheus_discovers_labeled_instances_and_picks_up_changes(
    prometheus, start_registry, tmp_path
):
    registry = await start_registry(
        "--heartbeat-interval", "200ms", "--unhealthy-after", "2s", "--remove-after", "2s"
    )
    orders = an_entry(
        8080,
        instance_id="orders-0",
        cluster="eu-1",
        weight=2.5,
        metadata={"app/version": "2", "app_version": "3"},
    )
    stock = an_entry(9090, service="stock", group="shop", ip="fd00::7", enabled=False)
    async with (
        Client(registry.address) as client,
        client.register(orders, stock),
        prometheus_server.running(prometheus, tmp_path, make_scrape_config(registry)) as server,
    ):
        targets = await server.until(lambda t: set(t) == {"10.0.0.1:8080", "[fd00::7]:9090"})
        # The owner label is absent because Prometheus drops empty labels.
        assert rollbook_labels(targets["10.0.0.1:8080"]) == {
            "namespace": "public",
            "group": "DEFAULT_GROUP",
            "service": "orders",
            "cluster": "eu-1",
            "instance_id": "orders-0",
            "healthy": "true",
            "enabled": "true",
            "ready": "true",
            "alive": "true",
            "ephemeral": "true",
            "weight": "2.5",
            "metadata_app_version": "3",
        }
        other = rollbook_labels(targets["[fd00::7]:9090"])
        assert (other["group"], other["enabled"]) == ("shop", "false")
        # The relabeling rules filter the targets and set their labels.
        (active,) = (await server.get("/api/v1/targets?state=active"))["activeTargets"]
        assert (active["labels"]["service"], active["labels"]["version"]) == ("orders", "3")
        assert active["scrapeUrl"] == "http://10.0.0.1:8080/metrics"

        async with client.register(an_entry(8081)):
            await server.until(lambda t: set(t) == {"10.0.0.1:8080", "10.0.0.1:8081", "[fd00::7]:9090"})
        await server.until(lambda t: set(t) == {"10.0.0.1:8080", "[fd00::7]:9090"})
        client.set_down(orders.ref)
        await server.until(lambda t: t["10.0.0.1:8080"]["__meta_rollbook_healthy"] == "false")
        client.drop(orders.ref, stock.ref)
        await server.until(lambda t: not t)
