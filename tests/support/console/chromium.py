"""Launches the system's Chromium and registers sample data for the console tests."""

import contextlib
import shutil

import msgspec
from playwright.async_api import async_playwright

from rollbook.model import Entry
from rollbook_registry.naming.model.leases import LeaseKind

CHROMIUM_OPTIONS = (
    "--no-sandbox",
    # Emulating a GPU would only waste CPU time.
    "--disable-gpu",
    "--disable-software-rasterizer",
    # Prevent the browser from reaching any host other than localhost.
    "--no-proxy-server",
    "--host-resolver-rules=MAP localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)

# The headless shell is preferred, because it needs less than half as much CPU time to open a page.
CHROMIUM_NAMES = (
    "chromium-headless-shell",
    "chromium",
    "chromium-browser",
    "google-chrome",
    "google-chrome-stable",
)

HTML = {"Accept": "text/html"}


def find_chromium():
    """Return the browser's path, or ``None`` if it is not installed."""
    return next(filter(None, map(shutil.which, CHROMIUM_NAMES)), None)


async def register(registry, service, *, port=8080, ip="10.0.0.7", namespace="public", **fields):
    """Register an instance over HTTP and return its key."""
    path = f"/services/{service}/instances?namespace={namespace}"
    status, body, _ = await registry.request("POST", path, json={"ip": ip, "port": port, **fields})
    assert status == 201, body
    return body["instance"]["key"]


async def fill_with_samples(registry):
    """Register the services of a small shop, including some unhealthy instances."""
    for n in range(4):
        zone = "zone-a" if n % 2 else "zone-b"
        metadata = {"version": "2.1" if n else "2.2", "team": "shop"}
        await register(registry, "orders", ip=f"10.0.0.{n + 1}", cluster=zone, metadata=metadata)
    await register(registry, "orders", ip="10.0.0.9", alive=False, metadata={"version": "2.2"})
    await register(registry, "payments", ip="10.0.1.1", port=9000, weight=3)
    await register(registry, "payments", ip="10.0.1.2", port=9000)
    await register(registry, "mail", ip="10.0.2.1", port=25, alive=False)
    await register(registry, "search", ip="10.0.3.1", port=9200, namespace="test")


def fill_with_pods(registry):
    """Register five pods the way the operator and the sidecars would.

    One pod is not ready, one has no sidecar session, and one is terminating.
    """
    core = registry.server.registry
    core.apply(
        lambda c, now: c.registrations.attach_lease(
            "operator", kind=LeaseKind.OPERATOR, term=0, holder="o", now=now, epoch=1
        )
    )
    for n in range(5):
        pod, uid = f"checkout-6d8f9c7b5-{['hk2xw', 'q9vtd', 'zl4mn', '7wbrs', 'c5jpf'][n]}", f"uid-{n}"
        entry = Entry(
            service="checkout",
            ip=f"10.244.{n % 3}.{17 + n}",
            port=8080,
            cluster=f"zone-{'abc'[n % 3]}",
            instance_id=f"checkout:8080:{pod}",
            owner=uid,
            metadata={"version": "1.4.2" if n < 3 else "1.5.0", "region": "north"},
        )
        reported = msgspec.structs.replace(
            entry, kubernetes=f"shop/worker-{n % 3}", ready=n != 3, probed=True, beats_required=True
        )
        core.apply(
            lambda c, now, reported=reported: c.registrations.register_entries("operator", [reported], now)
        )
        if n == 4:
            continue
        core.apply(
            lambda c, now, n=n: c.registrations.attach_lease(
                f"s{n}", kind=LeaseKind.SESSION, term=0, holder=f"s{n}", now=now
            )
        )
        core.apply(lambda c, now, n=n, entry=entry: c.registrations.register_entries(f"s{n}", [entry], now))
    core.apply(lambda c, now: c.pod_removal.mark_pods_terminating(["uid-2"], now))


@contextlib.asynccontextmanager
async def browser():
    """Launch Chromium and close it on exit."""
    async with async_playwright() as playwright:
        running = await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_OPTIONS)
        try:
            yield running
        finally:
            await running.close()
