"""Sample data for an online shop: pods, Nacos clients, databases, configurations, and users."""

import asyncio
import random

import msgspec
from tests.support.registry.logins import CHEAP, SECRET
from tests.support.timeouts import TIMEOUT, until

from rollbook.model import Entry
from rollbook.model.configs import make_config_key
from rollbook.protocol import GonePod
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.incidents.core.reports import UsageQuestion
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id

SETTINGS = {
    "unhealthy_after": 3000.0,
    "remove_after": 6000.0,
    "check_deny": ("0.0.0.0/0", "::/0"),
}
"""Keeps the samples healthy without heartbeats, and stops the registry from probing their addresses."""

DEPLOYMENTS = {
    "public": "audit-log cart catalog checkout coupons currencies feature-flags gateway images inventory "
    "fraud-detection invoices notifications orders payments prices reviews shipping taxes users",
    "staging": "cart catalog checkout gateway orders payments users",
    "data-platform": "clickstream feature-store ingest reports scheduler",
}

CALLS = {
    "gateway": ["storefront", "orders"],
    "checkout": ["storefront", "orders"],
    "storefront": ["cart", "orders", "postgres", "invoices-pdf"],
}

LONG_NAME = "com.example.commerce.logistics.WarehouseReplenishmentForecastingServiceFacade:2.14.0"
MARKUP_NAME = "<b>promo&amp;<b>"
EMOJI_NAME = "gift-cards-🎁"

_POD_LETTERS = "bcdfghjklmnpqrstvwxz2456789"


def fill_with_services(registry):
    """Register about 40 services, most of them healthy."""
    core = registry.server.registry
    rng = random.Random(7)

    def attach(lease, kind):
        core.apply(
            lambda c, now: c.registrations.attach_lease(
                lease, kind=kind, term=0, holder=lease, now=now, epoch=1
            )
        )

    def register(lease, entry):
        core.apply(lambda c, now: c.registrations.register_entries(lease, [entry], now))

    attach("operator", LeaseKind.OPERATOR)
    number = 0
    for namespace, services in DEPLOYMENTS.items():
        for service in services.split():
            replica_set = "".join(rng.choices(_POD_LETTERS, k=9))
            for n in range(8 if service == "orders" else rng.randint(1, 4)):
                number += 1
                pod = f"{service}-{replica_set}-{''.join(rng.choices(_POD_LETTERS, k=5))}"
                entry = Entry(
                    service=service,
                    namespace=namespace,
                    ip=f"10.244.{number % 6}.{10 + number}",
                    port=8080,
                    cluster=f"eu-west-1{'abc'[n % 3]}",
                    instance_id=f"{service}:8080:{pod}",
                    owner=f"6e3c2a{number:02}-0b5f-4b8e-9a57-5c1d3e8f0a{number:02}",
                    metadata={"version": "4.12.0-rc.1" if n == 7 else "4.11.3", "protocol": "http"},
                )
                fails = (namespace, service, n) in {("public", "orders", 3), ("public", "payments", 0)}
                operated = {
                    "kubernetes": f"shop/gke-pool-{number % 6}",
                    "probed": True,
                    "beats_required": True,
                }
                register("operator", msgspec.structs.replace(entry, **operated, ready=not fails))
                if (service, n) == ("orders", 5):
                    continue  # this pod's sidecar has not connected yet
                attach(f"pod {number}", LeaseKind.SESSION)
                register(f"pod {number}", msgspec.structs.replace(entry, alive=service != "reports"))
                if (service, n) == ("orders", 6):
                    core.apply(
                        lambda c, now, uid=entry.owner: c.pod_removal.mark_pods_terminating([uid], now)
                    )

    attach("nacos", LeaseKind.CONNECTION)
    register(
        "nacos", Entry(service=LONG_NAME, group="DUBBO_GROUP", ip="10.20.0.15", port=20880, weight=100.0)
    )
    register(
        "nacos", Entry(service="legacy-crm", group="JAVA", ip="10.20.0.16", port=8443, cluster="HANGZHOU")
    )
    silent = {"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "3000000"}
    for entry in (
        Entry(
            service=MARKUP_NAME,
            ip="10.30.0.1",
            port=80,
            metadata={"<i>owner</i>": "<script>alert(1)</script>"},
        ),
        Entry(service=EMOJI_NAME, ip="10.30.0.2", port=80, metadata={"équipe": "cadeaux 🎉"}),
        Entry(service="search", ip="2001:db8:85a3::8a2e:370:7334", port=9200, weight=2.5),
        Entry(
            service="search", ip="search-2.fra1.internal.example.com", port=9200, metadata={"version": "8.15"}
        ),
        Entry(service="search", ip="10.30.0.4", port=9200, metadata=silent),
        Entry(service="mail", ip="10.30.0.5", port=25, metadata=silent),
    ):
        core.apply(
            lambda c, now, e=entry: c.http_instances.register_http_instance(
                http_lease_id(e), e, term=0, now=now
            )
        )


def fill_with_outage(registry):
    """Simulate 45 minutes of health history, ending with an outage of the ``invoices-pdf`` service."""
    core = registry.server.registry

    def register(service, n, *, alive=True):
        entry = Entry(service=service, ip=f"10.30.1.{n}", port=8080, alive=alive)
        core.register_http_instance(http_lease_id(entry), entry)

    for minute in range(45):
        core.health_history._started -= 60
        for n in range(1, 7):
            register("thumbnails", n, alive=not (20 <= minute < 26 and n > 2) and (minute, n) != (35, 1))
    lose_service(registry, "invoices-pdf", ip="10.30.2.1")


def lose_service(registry, service, *, ip="10.0.9.1", namespace="public"):
    """Register the only instance of a service, then delete its pod without deregistering it."""
    core = registry.server.registry
    uid = f"{namespace}-{service}"
    entry = Entry(service=service, namespace=namespace, ip=ip, port=8080, owner=uid)
    core.apply(
        lambda c, now: c.registrations.attach_lease(uid, kind=LeaseKind.SESSION, term=0, holder=uid, now=now)
    )
    core.apply(lambda c, now: c.registrations.register_entries(uid, [entry], now))
    core.apply(lambda c, now: c.pod_removal.fence_pods([GonePod(uid=uid, ips=[ip])], now))


async def fill_with_records(registry, token):
    """Write databases, overrides, settings, namespaces, users and roles."""

    async def write(method, path, body=None):
        status, answer, _ = await registry.request(method, path, json=body or {}, token=token)
        assert status < 300, answer

    for n in (1, 2, 3):
        body = {"ip": f"10.40.0.{n}", "port": 5432, "ephemeral": False, "check": {"type": "none"}}
        await write(
            "POST",
            "/services/postgres/instances",
            {**body, "metadata": {"role": "primary" if n == 1 else "replica"}},
        )
    reason = "Disk swap, back on Monday (INC-4711)"
    await write("POST", "/services/postgres/instances/10.40.0.3:5432/offline", {"reason": reason})
    await write("PUT", "/services/postgres/instances/10.40.0.2:5432/override", {"weight": 0.5})
    await write(
        "PUT",
        "/services/orders/settings",
        {
            "protect_threshold": 0.3,
            "balancing": {"prefer_zone": 0.8, "split": [{"selector": "version=4.12.0-rc.1", "percent": 5}]},
            "metadata": {"team": "checkout", "pager": "#orders-oncall"},
        },
    )
    await write(
        "PUT",
        "/namespaces/staging",
        {"title": "Staging", "description": "Rebuilt each night from production's data", "max_services": 50},
    )
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    for name, admin in (("root", True), ("ann", False), ("bob.fitzgerald-montgomery@example.com", False)):
        await logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT, admin=admin)
    await write(
        "PUT",
        "/roles/team-checkout",
        {
            "description": "Reads all, writes its own",
            "users": ["ann"],
            "kubernetes_namespaces": ["shop"],
            "grants": [{"access": "read"}, {"access": "write", "namespace": "staging", "data_id": "orders*"}],
        },
    )


CONFIGS = {
    "orders.yaml": "currency: EUR\nretries: 3\npayment:\n  timeout: 2s\n  providers: [adyen, stripe]\n",
    "gateway.json": '{\n  "routes": [\n    {"path": "/orders", "service": "orders"}\n  ]\n}\n',
    "mail.properties": "smtp.host=mail.example.com\nsmtp.port=25\n",
    "logback.xml": '<configuration>\n  <root level="info"/>\n</configuration>\n',
    "search.toml": "[index]\nshards = 5\n",
    "banner.html": "<p>Free shipping until Sunday</p>\n",
    "motd.txt": "A very long line " * 30 + "\n",
    "com.example.commerce.logistics.warehouse-replenishment.application-production.yaml": "a: 1\n",
}


async def fill_with_configs(registry, token):
    """Publish configurations of every type, with history, gray releases, and per-namespace differences."""

    async def write(method, path, text=None):
        status, answer, _ = await registry.request(method, path, data=text and text.encode(), token=token)
        assert status < 300, answer

    for name, text in CONFIGS.items():
        await write("PUT", f"/configs/{name}", text)
    orders = CONFIGS["orders.yaml"]
    await write(
        "PUT", "/configs/orders.yaml?description=How+orders+are+paid&tags=checkout,pci&app=orders", orders
    )
    await write("PUT", "/configs/orders.yaml", orders.replace("retries: 3", "retries: 5\nbackoff: 200ms"))
    await write("PUT", "/configs/orders.yaml/gray/beta?ips=127.0.0.1,10.244.0.16", orders.replace("2s", "5s"))
    await write("PUT", "/configs/orders.yaml/gray/tag_blue", orders.replace("EUR", "USD"))
    await write("PUT", "/configs/orders.yaml?namespace=staging", orders.replace("EUR", "CHF"))
    await write("PUT", "/configs/gateway.json?namespace=staging", CONFIGS["gateway.json"])
    await write("PUT", "/configs/only-here.yaml?namespace=staging", "debug: true\n")
    database = "url: jdbc:postgresql://postgres/orders\nusername: orders\npassword: correct-horse\n"
    await write("PUT", "/configs/database.yaml?note=Rotate+the+password", database)
    proposed = CONFIGS["search.toml"].replace("5", "8")
    await write("PUT", "/configs/search.toml/proposal?note=Prepare+for+Sunday", proposed)
    await write("PUT", "/configs/retired.yaml", "old: true\n")
    await write("DELETE", "/configs/retired.yaml")


async def break_a_service(registry, token):
    """Publish a change that a service does not survive, and then rotate a password in several files."""

    async def put(name, text, note=""):
        await registry.request("PUT", f"/configs/{name}?note={note}", data=text.encode(), token=token)

    await put("common.yaml", "pool:\n  max-active: 20\n")
    caller = await registry.client(token=lambda: token)
    caller.put(Entry(service="gateway", ip="127.0.0.1", port=8081))
    client = await connect_caller(registry, "invoices-pdf", [], token=lambda: token)
    await asyncio.wait_for(caller.subscribe("invoices-pdf"), TIMEOUT)
    client.follow_config("common.yaml")
    await until(lambda: registry.server.configs.subscriptions.listeners_of(make_config_key("common.yaml")))
    await put("common.yaml", "pool:\n  max-active: 0\n", "Tune+the+pool")
    await until(lambda: registry.server.usage.describe_usage(UsageQuestion(reached=["invoices-pdf"])).reached)
    await client.aclose()
    registry.server.registry.complete_initial_sync()
    await until(registry.server.registry.outages.list_outages)
    for name in ("billing", "ledger", "refunds"):
        await put(f"{name}-db.yaml", "password: correct-horse\n", "Use+the+new+database+user")


async def follow_as_clients(registry, token):
    """Subscribe to services and configurations with a few clients."""
    for tag in ("", "", "blue"):
        client = await registry.client(token=lambda: token)
        await asyncio.wait_for(client.subscribe("orders"), TIMEOUT)
        await asyncio.wait_for(client.subscribe("postgres"), TIMEOUT)
        client.follow_config("orders.yaml", tag=tag)
    for service, dependencies in CALLS.items():
        await connect_caller(registry, service, dependencies, token=lambda: token)


async def connect_caller(registry, service, dependencies, **options):
    """Connect a client that registers an instance of a service and subscribes to its dependencies."""
    client = await registry.client(**options)
    client.put(Entry(service=service, ip="127.0.0.1", port=8080))
    await asyncio.wait_for(client.confirmed(), TIMEOUT)
    for dependency in dependencies:
        await asyncio.wait_for(client.subscribe(dependency), TIMEOUT)
    return client
