"""Tests that files and misspelled names cannot send a write to a namespace that nobody chose."""

import functools
from pathlib import Path

import aiohttp
import pytest
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.sql_schema import SCHEMA

from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord

pytestmark = pytest.mark.slow

ID = "5c1f0b7e-93d2-4a61-8f07-2b6d4e9a1c35"
HEAD = "apiVersion: rollbook.io/v1alpha1\n"
UNKNOWN = "does not exist in Kubernetes"

make_key = functools.cache(lambda: Key("k1"))


def write(name, text):
    Path(name).write_text(text, "utf-8")


def write_dump(name, *tenants, data_id=""):
    rows = ", ".join(f"('{data_id or tenant or 'default'}', 'G', '{tenant}', 'a')" for tenant in tenants)
    insert = f"INSERT INTO config_info (data_id, group_id, tenant_id, content) VALUES {rows};"
    title = f"INSERT INTO tenant_info VALUES (1, '1', '{ID}', 'prod', '');" if ID in tenants else ""
    write(name, SCHEMA + insert + title)


def list_configs(registry):
    catalog = registry.server.configs.catalog
    return {f"{key.namespace}/{key.data_id}" for key in catalog.iter_keys() if catalog.has_config(key)}


@pytest.fixture
def run(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ROLLBOOK_NAMESPACE", raising=False)
    write("app.yaml", "a: 1")

    async def run(line, **options):
        return await cli(*line.split(), **options)

    return run


@pytest.fixture
def plain(registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    return registry


@pytest.fixture
async def kube():
    api = ApiServer(make_key())
    api.namespaces = {"prod", "staging"}
    async with api.server:
        yield api


@pytest.fixture
def install(start, kube, run, tmp_path, monkeypatch):
    """Return a function that starts a registry on Kubernetes. The CLI uses the operator's token."""

    async def install(*rules, aliases=()):
        registry = await start(
            ApiServerClient(kube.url, ssl_context=None, token="own"),
            auth="kubernetes",
            nacos_auth=True,
            operator_account="rollbook/operator",
            kubernetes_namespaces=(*rules, "*=./*"),
            nacos_namespace_aliases=aliases,
        )
        write("token", make_key().token(account="rollbook/operator"))
        monkeypatch.setenv("ROLLBOOK_AT", registry.url)
        monkeypatch.setenv("ROLLBOOK_TOKEN_FILE", str(tmp_path / "token"))
        return registry

    return install


@pytest.mark.parametrize("options", ["-n prod", "-n prod --configs -o json", "-A", "-A --configs"])
async def test_an_export_cannot_override_the_namespace_option(run, plain, options):
    await run("config put app.yaml app.yaml -n prod")
    await run("register db 127.0.0.1:1 -n prod")
    before = (await run("export -A --configs")).stdout
    write("edited", (await run(f"export {options}")).stdout.replace("a: 1", "a: 2").replace("db", "other"))
    for line, status in {
        "apply -n staging": 1,
        "-n staging apply --prune all": 1,
        "apply -n public": 1,
        "delete -n staging": 1,
        "diff -n staging": 2,
    }.items():
        error = (await run(f"{line} -f edited", status=status)).stderr
        assert "spec.namespace is 'prod', which does not match --namespace" in error
    assert (await run("export -A --configs")).stdout == before
    await run("apply -n prod -f edited")


@pytest.mark.parametrize("selection", ["context", "environment"])
async def test_a_selected_namespace_does_not_move_a_full_export(run, plain, monkeypatch, selection):
    for namespace in ("public", "staging"):
        await run(f"config put app.yaml app.yaml -n {namespace}")
        await run(f"register db 127.0.0.1:1 -n {namespace}")
    if selection == "context":
        monkeypatch.delenv("ROLLBOOK_AT")
        await run(f"login {plain.url} -n prod")
    else:
        monkeypatch.setenv("ROLLBOOK_NAMESPACE", "prod")
    exported = (await run("export -A --configs")).stdout
    assert "No changes: 4 records" in (await run("apply -f -", input=exported)).stdout


async def test_the_manual_moves_an_environment(run, install):
    registry = await install("staging=public/*")
    await run("config put app.yaml app.yaml")
    await run("apply -n staging -f -", input=(await run("export -n public --configs")).stdout)
    assert list_configs(registry) == {"public/app.yaml", "staging/app.yaml"}


async def test_the_kubernetes_namespace_of_a_manifest_is_not_ignored(run, plain):
    manifest = HEAD + "kind: Configuration\nmetadata: {namespace: prod}\nspec: {dataId: a, text: a%s}"
    for options in ("", "-n staging"):
        result = await run(f"apply -f - {options}", input=manifest % "", status=1)
        assert "metadata.namespace is 'prod'" in result.stderr
    await run("apply -f - -n prod", input=manifest % "")
    await run("apply -f -", input=manifest % ", namespace: retail")
    assert {name for name in list_configs(plain) if name.endswith("/a")} == {"prod/a", "retail/a"}


async def test_pruning_stays_within_the_namespace_option(run, plain):
    manifest = HEAD + "kind: Configuration\nspec: {dataId: a, text: a, namespace: %s}"
    selected = {"ROLLBOOK_NAMESPACE": "staging"}
    await run("apply --prune all -f -", input=manifest % "prod", env=selected)
    result = await run("apply --prune all -n staging -f -", input=manifest % "staging", status=1)
    assert "from namespace prod" in result.stderr
    assert "prod/a" in list_configs(plain)
    await run("apply --prune all -f -", input=manifest % "staging", env=selected)
    assert "prod/a" not in list_configs(plain)


@pytest.mark.parametrize("typo", ["prodd", "Prod"])
async def test_commands_reject_a_misspelled_namespace(run, install, typo):
    registry = await install()
    write("plain", HEAD + "kind: Configuration\nspec: {dataId: a, text: a}")
    write("named", HEAD + f"kind: Configuration\nspec: {{dataId: a, text: a, namespace: {typo}}}")
    write_dump("one.sql", "")
    await run("config put app.yaml app.yaml -n prod")
    for line in (
        f"config put app.yaml app.yaml -n {typo}",
        f"config replace a b -n {typo}",
        f"config import app.yaml -y -n {typo}",
        f"config import app.yaml -y --map-namespace prod={typo}",
        f"config import one.sql -y -n {typo}",
        f"config import one.sql -y --map-namespace public={typo}",
        f"register db 127.0.0.1:1 -n {typo}",
        f"split db version=2 5% -n {typo}",
        f"apply -f plain -n {typo}",
        "apply -f named",
        "delete -f named --ignore-not-found",
    ):
        error = (await run(line, status=1)).stderr
        assert f"`rollbook namespace set {typo}`. Did you mean prod?" in error, line
    assert (await run("get ns -o name")).stdout == "prod\n"
    await run(f"namespace set {typo}")
    await run("apply -f named")
    assert f"{typo}/a" in list_configs(registry)


async def test_any_sign_of_intent_allows_the_first_write(run, install, kube):
    await install("shop=Retail/*", "tools=*/*", aliases=("tools/old=shared",))
    await run("config put app.yaml app.yaml -n shared")
    assert "the alias tools/old=shared" in (await run("config put app.yaml app.yaml -n old", status=1)).stderr
    await run("config put app.yaml app.yaml -n Retail")
    assert UNKNOWN in (await run("config put app.yaml app.yaml -n new", status=1)).stderr
    kube.namespaces.add("new")
    await run("config put app.yaml app.yaml -n new")

    # The history of a deleted configuration is a record too.
    kube.namespaces.remove("new")
    await run("config delete app.yaml -n new")
    await run("config put app.yaml app.yaml -n new")

    kube.namespaces = None
    await run("config put app.yaml app.yaml -n unverified")


async def test_the_native_api_rejects_a_misspelled_namespace(run, install):
    registry = await install()
    grants = (Grant(access="write", namespace="*", services=True), Grant(access="write", namespace="team"))
    role = RoleRecord(service_accounts=("ci/pipeline",), grants=grants)
    await registry.server.roles.update_role("ci", lambda _: role, by=make_user_identity("root", admin=True))
    token = make_key().token(account="ci/pipeline", uid="")
    send = functools.partial(registry.request, token=token)
    batch = {"configs": [{"namespace": "prodd", "data_id": "a", "text": "a"}]}
    for method, path, body in (("PUT", "/configs/a?namespace=prodd", "a"), ("POST", "/configs", batch)):
        status, problem, _ = await send(method, path, json=body)
        assert (status, UNKNOWN in problem["detail"]) == (400, True), problem
    for namespace in ("prod", "team"):
        await send("PUT", f"/configs/a?namespace={namespace}", data=b"a")
    await send("PUT", "/configs/a?namespace=new", data=b"a", headers={"X-Rollbook-New-Namespace": "true"})
    await registry.request("PUT", "/configs/a?namespace=synced", data=b"a", token=Path("token").read_text())
    assert list_configs(registry) == {"prod/a", "team/a", "new/a", "synced/a"}


async def test_an_administrator_can_use_the_namespaces_that_a_file_defines(run, install):
    registry = await install()
    await run("users set root --administrator --password-file -", input="a long password")
    write("token", "root:a long password")
    definition = HEAD + "kind: Namespace\nmetadata: {name: new}\n---\n"
    config = HEAD + "kind: Configuration\nspec: {dataId: a, text: a, namespace: new}"
    await run("apply -f -", input=definition + config)
    write_dump("nacos.sql", "Dev_1", ID)
    assert f"--map-namespace {ID}=prod" in (await run("config import nacos.sql -y")).stderr
    assert list_configs(registry) == {"new/a", "Dev_1/Dev_1", f"{ID}/{ID}"}

    headers = {"Authorization": aiohttp.encode_basic_auth("root", "a long password")}
    status, problem, _ = await registry.request(
        "PUT", "/services/db/settings?namespace=prodd", json={}, headers=headers
    )
    assert (status, problem["field"]) == (400, "namespace")

    # The console accepts `prod`, which is also a title, but not a misspelled name.
    await run("config export configs.zip -n new")
    async with visitor(registry) as browser:
        await browser.log_in("root", "a long password")
        await browser.open("/console/import-configs")
        for namespace, expected in {"prodd": UNKNOWN, "prod": "Changes to namespace"}.items():
            fields = browser.form() | {"namespace": namespace}
            form = aiohttp.FormData(fields)
            form.add_field("file", Path("configs.zip").read_bytes(), filename="configs.zip")
            async with browser.http.post(f"{registry.url}/console/import-configs", data=form) as response:
                assert expected in await response.text()


@pytest.mark.parametrize(
    ("rules", "namespaces", "advice"),
    [
        ((), {"prod"}, ""),
        ((), None, ""),
        (("tools=*/*",), {"prod"}, ""),
        ((), set(), f"Use {ID}"),
        ((f"prod={ID}/*",), {"prod"}, f"Use {ID}"),
    ],
)
async def test_a_title_yields_to_the_namespace_that_pods_read(run, install, kube, rules, namespaces, advice):
    registry = await install(*rules)
    kube.namespaces = namespaces
    await run(f"namespace set {ID} --title prod")
    put = "config put app.yaml app.yaml -n"
    assert (advice or "Use prod instead") in (await run(f"{put} Prod", status=2)).stderr
    assert advice in (await run(f"{put} prod", status=2 if advice else 0)).stderr
    assert list_configs(registry) == (set() if advice else {"prod/app.yaml"})


async def test_an_import_maps_namespaces(run, install):
    registry = await install()
    write_dump("all.sql", "", "dev", ID)
    write_dump("twins.sql", "dev", "test", data_id="a")
    await run("config put app.yaml app.yaml -n prod")
    await run("config export prod.zip -n prod")
    mapping = "--map-namespace"
    for line, status, expected in (
        ("all.sql -n staging", 1, "does not match --namespace staging"),
        (f"all.sql -n staging {mapping} public=staging {mapping} dev=staging", 1, f"{ID} would be imported"),
        ("all.sql", 1, f"Add {mapping} public=NAMESPACE"),
        (f"all.sql {mapping} dev", 2, "must be FROM=TO"),
        (f"all.sql {mapping} dev=a/b", 2, "TO in --map-namespace"),
        (f"all.sql {mapping} test=prod", 2, f"must be one of {ID} (prod), dev, public"),
        (f"all.sql {mapping} prod=prod {mapping} {ID}=staging", 2, "more than once"),
        (f"twins.sql {mapping} dev=test", 1, "would both be imported"),
        (f"prod.zip {mapping} dev=staging", 2, "must be one of prod, public"),
        (f"prod.zip {mapping} prod=staging -n prod", 1, "does not match --namespace prod"),
    ):
        assert expected in (await run(f"config import -y {line}", status=status)).stderr, line
    assert list_configs(registry) == {"prod/app.yaml"}
    await run(f"config import -y prod.zip {mapping} prod=staging")
    selected = {"ROLLBOOK_NAMESPACE": "staging"}
    await run(f"config import -y all.sql {mapping} prod=prod {mapping} public=public", env=selected)
    imported = {"staging/app.yaml", f"prod/{ID}", "public/default", "dev/dev"}
    assert list_configs(registry) == {"prod/app.yaml", *imported}
    assert ID not in (await run("get ns")).stdout
