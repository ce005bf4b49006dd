"""Tests that commands do not write to a Rollbook namespace in which no pod would see the result."""

import pytest
import yaml

pytestmark = pytest.mark.slow

OWN = ("*=./*",)
SHARED = ("*=./*", "*=public/*")
SERVICE_WRITES = ["split orders version=v2 10%", "register orders 127.0.0.1:2", "apply -f instance.yaml"]
WRITES = [*SERVICE_WRITES, "config put app.yaml app.yaml", "config import app.yaml --yes"]
WARNING = "no running pod appears to use namespace"


def write_manifest(path, **fields):
    spec = {"service": "orders", "ip": "127.0.0.1", "port": 2, **fields}
    manifest = {"apiVersion": "rollbook.io/v1alpha1", "kind": "ExternalInstance", "metadata": {"name": "a"}}
    path.write_text(yaml.safe_dump(manifest | {"spec": spec}))


@pytest.fixture
def install(start, cli, tmp_path, monkeypatch):
    """Return a function that starts a registry with the service ``orders`` in the namespace ``shop``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ROLLBOOK_NAMESPACE", raising=False)
    (tmp_path / "app.yaml").write_text("a: 1")
    write_manifest(tmp_path / "instance.yaml")

    async def install(rules):
        registry = await start(data_dir=tmp_path / "data", kubernetes_namespaces=rules)
        monkeypatch.setenv("ROLLBOOK_AT", registry.url)
        await cli("register", "orders", "127.0.0.1:1", "-n", "shop")
        return registry

    return install


async def export_records(cli, namespace):
    return (await cli("export", "--configs", "-n", namespace)).stdout


@pytest.mark.parametrize(
    ("rules", "line"), [*((OWN, line) for line in WRITES), *((SHARED, line) for line in SERVICE_WRITES)]
)
async def test_a_write_that_no_pod_would_see_fails_and_names_the_namespace(install, cli, rules, line):
    await install(rules)
    before = {name: await export_records(cli, name) for name in ("public", "shop")}
    error = (await cli(*line.split(), status=1)).stderr
    assert "nothing was changed" in error
    assert "Add -n shop." in error
    assert {name: await export_records(cli, name) for name in before} == before
    for name, records in before.items():
        await cli(*line.split(), "-n", name)
        assert await export_records(cli, name) != records


@pytest.mark.parametrize("line", WRITES)
async def test_a_write_outside_kubernetes_needs_no_namespace(install, cli, line):
    await install(())
    before = await export_records(cli, "public")
    assert WARNING not in (await cli(*line.split())).stderr
    assert await export_records(cli, "public") != before


async def test_a_shared_default_namespace_accepts_new_and_existing_services(install, cli):
    await install(SHARED)
    await cli("register", "stock", "127.0.0.1:2")
    await cli("config", "put", "app.yaml", "app.yaml")
    await cli("register", "orders", "127.0.0.1:2", "-n", "public")
    await cli("register", "orders", "127.0.0.1:3")
    assert "port: 3" in await export_records(cli, "public")


async def test_a_manifest_or_the_environment_can_choose_the_namespace(install, cli, tmp_path, monkeypatch):
    await install(OWN)
    write_manifest(tmp_path / "instance.yaml", namespace="public")
    await cli("apply", "-f", "instance.yaml")
    assert "port: 2" in await export_records(cli, "public")
    monkeypatch.setenv("ROLLBOOK_NAMESPACE", "shop")
    await cli("register", "orders", "127.0.0.1:3")
    assert "port: 3" in await export_records(cli, "shop")


async def test_reading_a_split_needs_no_namespace(install, cli):
    await install(OWN)
    await cli("split", "orders", "version=v2", "10%", "-n", "public")
    assert "version=v2" in (await cli("split", "orders")).stdout


@pytest.mark.parametrize("namespace", ["Dev_1", "unused", "public"])
async def test_an_import_that_no_pod_would_read_asks_first(install, cli, namespace):
    await install(OWN)
    await cli("namespace", "set", "Dev_1")
    await cli("register", "database", "127.0.0.1:2", "-n", "public")
    command = ("config", "import", "app.yaml", "-n", namespace)
    # The input is empty in a script that has no terminal.
    for reply in ("", "n\n"):
        assert f"{WARNING} {namespace}" in (await cli(*command, input=reply, status=1)).stderr
        assert "app.yaml" not in await export_records(cli, namespace)
    assert f"{WARNING} {namespace}" in (await cli(*command, "--yes")).stderr
    assert "app.yaml" in await export_records(cli, namespace)


@pytest.mark.parametrize(
    ("rules", "namespace"), [(OWN, "shop"), (("shop=Dev_1/*", *OWN), "Dev_1"), ((), "Dev_1")]
)
async def test_an_import_that_pods_can_read_prints_no_warning(install, cli, rules, namespace):
    await install(rules)
    assert WARNING not in (await cli("config", "import", "app.yaml", "-n", namespace, "--yes")).stderr
