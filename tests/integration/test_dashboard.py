"""Every query of the chart's dashboard finds data in a real Prometheus."""

import asyncio
import contextlib
import json
import math
import re
import ssl
import urllib.parse
from pathlib import Path

import aiohttp
from kubernetes.aio.client import Configuration
from tests.support.network.ports import free_port
from tests.support.programs import prometheus_server
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.sidecar.proxy_peers import Backend
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT, until

from rollbook import Client
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_operator.app import OperatorApp
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.webhook.app import WebhookApp
from rollbook_operator.webhook.settings import WebhookSettings
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

BOARD = json.loads((Path(__file__).parents[2] / "charts/rollbook/files/dashboard.json").read_text())
PANELS = [panel for panel in BOARD["panels"] if panel["type"] != "row"]
QUERIES = {
    f"{panel['title']} {target['refId']}": target["expr"] for panel in PANELS for target in panel["targets"]
}
CONFIGURATION = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/rollbook-webhook"


def test_panels_have_unique_titles_descriptions_and_no_overlap():
    everything = BOARD["panels"]
    assert len({panel["id"] for panel in everything}) == len(everything)
    assert len({panel["title"] for panel in everything}) == len(everything)
    assert [panel["title"] for panel in PANELS if not panel["description"]] == []
    taken = set()
    for panel in everything:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert place["x"] + place["w"] <= 24, panel["title"]
        assert not cells & taken, panel["title"]
        taken |= cells


def test_panels_use_the_selected_data_source():
    wanted = {"type": "prometheus", "uid": "${datasource}"}
    names = [variable["name"] for variable in BOARD["templating"]["list"]]
    assert names == ["datasource", "namespace"]
    for panel in PANELS:
        assert panel["datasource"] == wanted
        assert [target["datasource"] for target in panel["targets"]] == [wanted] * len(panel["targets"])


@contextlib.asynccontextmanager
async def running_component(component):
    """Run an operator or a webhook until the block ends."""
    task = asyncio.create_task(component.run_until_stopped())
    try:
        async with asyncio.timeout(TIMEOUT):
            await component.started.wait()
        yield component
    finally:
        component.stop()
        await task


def make_sidecar(registry):
    ports = {"lookup_port": 0, "hooks_port": free_port()}
    return Sidecar(
        SidecarSettings(registry=(registry,), hooks_metrics=True, subscribe=("orders",), linger=0, **ports)
    )


@contextlib.asynccontextmanager
async def running_components(directory, api_server):
    """Run three registries, an operator, a webhook, and a sidecar.

    Yields the scrape targets by job, the replicas, the webhook, and the sidecar.
    """
    api_server.objects[CONFIGURATION] = {
        "metadata": {"name": "rollbook-webhook", "resourceVersion": "1"},
        "webhooks": [{"name": "inject.rollbook.io", "clientConfig": {}}],
    }
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(replicas(directory))
        three = await cluster.ready()
        kube = await stack.enter_async_context(KubeApi(Configuration(host=api_server.url)))
        common = {"pod_namespace": "rollbook", "health_port": 0}
        operator = OperatorApp(
            OperatorSettings(
                registry=(three[0].address,),
                registry_http_port=three[0].server.http_port,
                reconcile_interval=1,
                **common,
            ),
            kube,
            health_host="127.0.0.1",
        )
        webhook = WebhookApp(
            WebhookSettings(sidecar_image="i", sidecar_registry="r", https_port=0, **common),
            kube,
            host="127.0.0.1",
        )
        await stack.enter_async_context(running_component(operator))
        await stack.enter_async_context(running_component(webhook))
        await until(lambda: webhook.certificate_manager.served)
        sidecar = make_sidecar(three[1].address)
        await stack.enter_async_context(sidecar.running())
        jobs = {
            "rollbook": [replica.url.removeprefix("http://") for replica in three],
            "rollbook-operator": [f"127.0.0.1:{operator.health_port}"],
            "rollbook-webhook": [f"127.0.0.1:{webhook.health_port}"],
            "rollbook-sidecar": [f"127.0.0.1:{sidecar.hooks_port}"],
        }
        yield jobs, three, webhook, sidecar


async def generate_activity(api_server, standalone, three, webhook, sidecar, caller):
    """Repeat every kind of activity that the dashboard shows."""
    trusting = ssl.create_default_context()
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    async with (
        aiohttp.ClientSession() as http,
        Client(three[2].address) as client,
        Client(standalone.url.removeprefix("http://")) as reader,
        reader.config("app.yaml"),
        Backend() as canary,
        reader.register(an_entry(canary.port, ip="127.0.0.1", service="stock", metadata={"version": "v2"})),
    ):

        async def ask(url, *, method="GET", **more):
            async with http.request(method, url, **more) as response:
                return await response.read()

        split = {"balancing": {"split": [{"selector": "version=v2", "percent": 5}]}}
        await ask(f"{standalone.url}/services/stock/settings", method="PUT", json=split)
        for turn in range(100_000):
            await ask(f"http://127.0.0.1:{caller.lookup_port}/proxy/stock/")
            ready = [{"type": "Ready", "status": str(turn % 2 == 0)}]
            pod = api_server.make_pod(f"orders-{turn % 7}", status__conditions=ready)
            api_server.put(pod)
            request = {"uid": "1", "operation": "CREATE", "kind": {"kind": "Pod"}, "object": pod}
            review = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}
            await ask(f"https://127.0.0.1:{webhook.port}/mutate", method="POST", json=review, ssl=trusting)
            async with client.register(an_entry(9000 + turn % 7)):
                await ask(f"http://127.0.0.1:{sidecar.lookup_port}/services/orders")
                await ask(f"http://127.0.0.1:{sidecar.lookup_port}/services/orders/pick")
            await ask(f"http://127.0.0.1:{sidecar.hooks_port}/drain/wait")
            await ask(f"{three[0].url}/services/orders?healthy=perhaps")
            override = f"{standalone.url}/services/orders/instances/10.9.9.9:1/offline"
            await ask(override, method="POST", json={"reason": f"turn {turn}"})
            await ask(f"{standalone.url}/configs/app.yaml", method="PUT", data=f"turn: {turn}")
            await asyncio.sleep(0.1)


async def test_every_query_finds_data(prometheus, tmp_path, api_server, start_registry):
    # The event loop and record store metrics, and traffic splits, need a registry process with a store.
    standalone = await start_registry()
    caller = make_sidecar(standalone.url.removeprefix("http://"))
    async with running_components(tmp_path, api_server) as (jobs, three, webhook, sidecar), caller.running():
        jobs["rollbook-sidecar"].append(f"127.0.0.1:{caller.hooks_port}")
        jobs["rollbook"].append(standalone.url.removeprefix("http://"))
        activity = asyncio.create_task(
            generate_activity(api_server, standalone, three, webhook, sidecar, caller)
        )
        try:
            assert await queries_without_data(prometheus, tmp_path, jobs, activity) == {}
        finally:
            activity.cancel()
            await asyncio.gather(activity, return_exceptions=True)


async def queries_without_data(prometheus, directory, jobs, activity):
    """Return the queries that find no data within two minutes."""
    scrapes = [
        {
            "job_name": job,
            "scrape_interval": "1s",
            "static_configs": [{"targets": targets, "labels": {"namespace": "rollbook"}}],
        }
        for job, targets in jobs.items()
    ]
    async with prometheus_server.running(prometheus, directory, *scrapes) as found:

        async def ask(expression):
            query = urllib.parse.urlencode({"query": expression})
            return (await found.get(f"/api/v1/query?{query}"))["result"]

        async def has_data(expression):
            """Return whether the expression and every metric that it references have data."""
            text = expression.replace("$__rate_interval", "15s").replace("$namespace", "rollbook")
            assert "$" not in text
            values = [float(series["value"][1]) for series in await ask(text)]
            metrics = [await ask(f"count({metric})") for metric in re.findall(r"rollbook_\w+", text)]
            return not all(map(math.isnan, values)) and all(metrics)

        missing = dict(QUERIES)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LONG_TIMEOUT):
                while missing:
                    assert not activity.done(), activity.exception()
                    for name, expression in list(missing.items()):
                        if await has_data(expression):
                            del missing[name]
                    await asyncio.sleep(0.5)
        return missing
