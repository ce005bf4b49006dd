"""Tests that commands show namespace titles, accept them, and suggest namespaces."""

import pytest

from rollbook.model import ServiceCount
from rollbook_cli.diagnose.top_view import TopState, parse_totals

pytestmark = pytest.mark.slow

ID = "5c1f0b7e-93d2-4a61-8f07-2b6d4e9a1c35"


@pytest.fixture
async def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    await registry.request("PUT", f"/namespaces/{ID}", json={"title": "staging"})
    await registry.request("PUT", f"/configs/app.txt?namespace={ID}", data=b"hello")
    await registry.request(
        "POST", f"/services/orders/instances?namespace={ID}", json={"ip": "10.0.0.1", "port": 1}
    )
    return cli


async def test_titles_accompany_ids(run):
    await run("offline", "orders", "10.0.0.1:1", "-n", ID)
    for line in ("get -A", "get instances -A", "get cm -A", "events -A", "get overrides", "top"):
        row = (await run(*line.split())).stdout.splitlines()[-1].split()
        assert (row[0], row[-1]) == (ID, "staging"), line
    for name in ("orders", "cm/app.txt"):
        assert f"{ID} (staging)" in (await run("describe", name, "-n", ID)).stdout
    assert f"exists in namespace {ID} (staging)" in (await run("get", "orders", status=1)).stderr


async def test_titles_select_and_find_namespaces(run):
    assert (await run("get", "cm", "app.txt", "-n", "title:staging")).stdout == "hello"
    assert (await run("get", "ns", "*STAG*", "-o", "name")).stdout == f"{ID}\n"
    assert f"Did you mean {ID} (staging)?" in (await run("get", "-n", "title:stagign", status=1)).stderr
    await run("namespace", "set", "title:staging", "--title", "预发")
    assert (await run("get", "-n", "预发", "-o", "name")).stdout == "orders\n"
    await run("namespace", "set", "twin", "--title", "预发")
    assert "several namespaces" in (await run("config", "delete", "app.txt", "-n", "预发", status=1)).stderr


async def test_a_title_in_place_of_an_id_stops_the_command(run, tmp_path):
    (tmp_path / "app.yaml").write_text("a: 1")
    exported = (await run("export", "--configs", "-n", ID)).stdout.split("---")
    (tmp_path / "m.yaml").write_text(
        next(each for each in exported if "app.txt" in each).replace(ID, "staging")
    )
    for line in (
        "get -n Staging",
        "config put app.txt - -n staging",
        f"config import {tmp_path}/app.yaml -y -n staging",
        "config diff app.txt --from-namespace staging",
        "namespace set staging --max-services 5",
        "roles set team --read staging/*/*",
        f"apply -f {tmp_path}/m.yaml",
    ):
        assert f"not its ID. Use {ID}" in (await run(*line.split(), input="other", status=2)).stderr, line
    assert (await run("get", "ns", "-o", "name")).stdout == f"{ID}\n"


async def test_a_title_never_redirects_a_command_that_names_an_existing_id(run):
    await run("config", "put", "app.txt", "-", "-n", "id:staging", input="other")
    assert (await run("config", "get", "app.txt", "-n", "staging")).stdout == "other"
    assert (await run("config", "get", "app.txt", "-n", ID)).stdout == "hello"


async def test_empty_results_name_the_namespace_and_suggest_another(run):
    await run("namespace", "set", "prod")
    for noun in ("svc", "cm", "events"):
        result = await run("get", noun, "-n", "prdo")
        assert "found in namespace prdo" in result.stdout
        assert result.stderr.endswith("Namespace prdo not found. Did you mean prod?\n")
        assert "not found" not in (await run("get", noun, "-n", "prod")).stderr
    assert "Did you mean prod?" in (await run("get", "cm", "app.txt", "-n", "prdo", status=1)).stderr


async def test_top_filters_by_title(run, registry):
    state = TopState(registry.url)
    services = [
        ServiceCount(namespace=n, group="g", service="s", instances=1, healthy=1) for n in (ID, "other")
    ]
    state.update(parse_totals(await registry.text("/metrics")), services, "", 0)
    state.titles, state.search = {ID: "staging"}, "stag"
    assert [line.split()[0] for line in state.render(now=0, clock="", has_summary=False)] == ["NAMESPACE", ID]
