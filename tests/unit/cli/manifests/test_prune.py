"""``rollbook apply --prune`` deletes the records of its own set, and nothing else."""

import json

import pytest
from tests.support.configs.manifests import Cli, config, login, manifest
from tests.support.registry.logins import start_with_users

from rollbook_cli.manifests import changes
from rollbook_cli.manifests import prune_inventory as inventory

pytestmark = pytest.mark.slow

A, B, KEEP = config("a"), config("b"), config("keep")
INVENTORIES = "namespace=public&group=rollbook-apply"


@pytest.fixture
def cli(registry):
    return Cli(registry)


def stored(registry):
    """Return the configurations other than inventories, as ``namespace/dataId``."""
    keys = [each.key.config for each in registry.server.configs.catalog.iter_configs()]
    return sorted(f"{key.namespace}/{key.data_id}" for key in keys if key.group != "rollbook-apply")


async def write_inventory(registry, data_id, *identities):
    body = json.dumps(identities).encode()
    assert (await registry.request("PUT", f"/configs/{data_id}?{INVENTORIES}", data=body))[0] in {200, 201}


def config_id(namespace, data_id):
    return f"Configuration/{namespace}/DEFAULT_GROUP/{data_id}"


async def test_each_namespace_has_its_own_set(cli, registry):
    for namespace in ("staging", "live"):
        await cli.apply([A, B], "-n", namespace, "--prune", "app")
    assert stored(registry) == ["live/a", "live/b", "staging/a", "staging/b"]
    await cli.apply([A], "-n", "staging", "--prune", "app")
    assert stored(registry) == ["live/a", "live/b", "staging/a"]


async def test_each_group_has_its_own_set(cli, registry):
    await cli.apply([A], "--group", "one", "--prune", "app")
    await cli.apply([B], "--group", "one:1", "--prune", "app")
    assert stored(registry) == ["public/a", "public/b"]


async def test_the_longest_names_fit_into_a_data_id(cli, registry):
    options = ("-n", "n" * 64, "--group", "g" * 128, "--prune", "p" * 100)
    await cli.apply([A, B], *options)
    await cli.apply([A], *options)
    assert stored(registry) == [f"{'n' * 64}/a"]


async def test_manifests_for_another_namespace_do_not_replace_a_set(cli, registry):
    staging, live = config("a", namespace="staging"), config("a", namespace="live")
    await cli.apply([staging, KEEP], "--prune", "app")
    result = await cli.apply([live, KEEP], "--prune", "app", status=1)
    assert "refusing to prune all records of the set app from namespace staging" in result.stderr
    assert stored(registry) == ["public/keep", "staging/a"]
    await cli.apply([staging, live, KEEP], "--prune", "app")
    await cli.apply([live, KEEP], "--prune", "app")
    assert stored(registry) == ["live/a", "public/keep"]


async def test_a_shared_record_is_deleted_by_the_last_set_that_contains_it(cli):
    shared = manifest("Namespace", "shared", title="Shared")
    for namespace in ("staging", "live"):
        await cli.apply([A, shared], "-n", namespace, "--prune", "app")
    result = await cli.apply([A], "-n", "staging", "--prune", "app")
    assert "Namespace/shared kept: it also belongs to the set app:live:DEFAULT_GROUP" in result.stdout
    assert shared in await cli.export()
    await cli.apply([A], "-n", "live", "--prune", "app")
    assert shared not in await cli.export()


async def test_a_record_can_move_to_another_set_and_back(cli, registry):
    await cli.apply([A, KEEP], "--prune", "one")
    for new, old in (("two", "one"), ("one", "two")):
        await cli.apply([A, KEEP], "--prune", new)
        assert "would be deleted" not in (await cli.apply([KEEP], "--prune", old, "--dry-run")).stdout
        await cli.apply([KEEP], "--prune", old)
        assert stored(registry) == ["public/a", "public/keep"]
    await cli.apply([KEEP], "--prune", "one")
    assert stored(registry) == ["public/keep"]


async def test_a_record_that_the_operator_has_taken_over_is_kept(cli, registry):
    await cli.apply([manifest("ServicePolicy", service="db", protectThreshold=0.5), A], "--prune", "app")
    await registry.request(
        "PUT", "/services/db/settings", json={"metadata": {"rollbook.io/resource": "x/db"}}
    )
    assert "kept: it is managed by ServicePolicy x/db" in (await cli.apply([A], "--prune", "app")).stdout
    assert (await registry.request("GET", "/services/db/settings"))[0] == 200
    assert "kept" not in (await cli.apply([A], "--prune", "app")).stdout


@pytest.mark.parametrize("data_id", ["app.json", "other.json"])
async def test_an_inventory_without_a_namespace_protects_its_records(cli, registry, data_id):
    await cli.apply([B])
    await cli.apply([A, KEEP], "--prune", "app")
    await write_inventory(registry, data_id, config_id("public", "a"), config_id("public", "b"))
    await cli.apply([KEEP], "--prune", "app")
    assert stored(registry) == ["public/a", "public/b", "public/keep"]
    assert data_id not in (await cli.run("export", "-A", "--configs")).stdout


async def test_records_of_an_interrupted_run_are_pruned_later(cli, registry, monkeypatch):
    write = changes.write_record

    async def fail_at_b(api, record, present):
        if record.data_id == "b" and stored(registry):
            raise changes.click.ClickException("connection lost")
        await write(api, record, present)

    with monkeypatch.context() as patch:
        patch.setattr(changes, "write_record", fail_at_b)
        await cli.apply([A, B], "--prune", "app", status=1)
    assert stored(registry) == ["public/a"]
    await cli.apply([KEEP], "--prune", "app")
    assert stored(registry) == ["public/keep"]


def run_before(monkeypatch, owner, name, action):
    """Run ``action`` just before the first call of a function, in place of a concurrent command."""
    function = getattr(owner, name)

    async def wrapper(first, *arguments, **options):
        api = first._api if isinstance(first, inventory.PruneSet) else first
        if not api._is_dry_run:
            monkeypatch.setattr(owner, name, function)
            await action(api)
        return await function(first, *arguments, **options)

    monkeypatch.setattr(owner, name, wrapper)


def claim(name, *data_ids):
    async def action(api):
        other = inventory.PruneSet(api, name, [config_id("public", each) for each in data_ids])
        await other.load()
        await other.add_wanted()

    return action


async def test_a_record_that_is_claimed_while_it_is_being_deleted_is_restored(cli, registry, monkeypatch):
    await cli.apply([A, KEEP], "--prune", "app")
    run_before(monkeypatch, changes, "delete_record", claim("other", "a"))
    assert "/a restored: the set other:" in (await cli.apply([KEEP], "--prune", "app")).stdout
    assert stored(registry) == ["public/a", "public/keep"]


async def test_a_record_that_is_pruned_just_before_it_is_claimed_is_written_again(cli, registry, monkeypatch):
    await cli.apply([A])
    run_before(
        monkeypatch, inventory.PruneSet, "add_wanted", lambda api: api.delete_if_present("/configs/a", {})
    )
    await cli.apply([A], "--prune", "app")
    assert stored(registry) == ["public/a"]


@pytest.mark.parametrize("manifests", [[KEEP], [KEEP, B]], ids=["only deletions", "additions"])
async def test_a_concurrent_run_of_the_same_set_stops_the_pruning(cli, registry, monkeypatch, manifests):
    await cli.apply([A, KEEP], "--prune", "app")
    run_before(monkeypatch, inventory.PruneSet, "add_wanted", claim("app", "a", "c"))
    result = await cli.apply(manifests, "--prune", "app", status=1)
    assert "another command is applying the set app" in result.stderr
    assert stored(registry) == ["public/a", "public/keep"]


async def test_a_large_inventory_is_split_into_parts(cli, registry, monkeypatch):
    monkeypatch.setattr(inventory, "MAX_PART_BYTES", 100)

    async def count_parts():
        return (await registry.request("GET", f"/configs?{INVENTORIES}"))[1]["total"]

    await cli.apply([config(f"c{n}") for n in range(9)], "--prune", "app")
    assert await count_parts() == 3
    await cli.apply([config("c8"), A], "--prune", "app")
    assert (stored(registry), await count_parts()) == (["public/a", "public/c8"], 2)
    await cli.apply([B], "--prune", "app")
    assert (stored(registry), await count_parts()) == (["public/b"], 1)


async def test_nothing_is_pruned_if_other_inventories_may_be_hidden(start, tmp_path):
    registry = await start_with_users(start)
    grants = [{"access": "write", "group": "DEFAULT_GROUP"}, {"access": "write", "data_id": "app*"}]
    await registry.request(
        "PUT", "/roles/a", json={"users": ["ann"], "grants": grants}, headers=login("root")
    )
    cli = Cli.as_user(registry, "ann", tmp_path)
    await cli.apply([A, KEEP], "--prune", "app")
    assert "group rollbook-apply" in (await cli.apply([KEEP], "--prune", "app", status=1)).stderr
    assert stored(registry) == ["public/a", "public/keep"]
