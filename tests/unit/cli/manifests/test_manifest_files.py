"""Tests that ``rollbook apply`` either parses a file or reports the location and cause of the error."""

import copy
import datetime as dt
import json
import random
import re

import click
import pytest
import yaml
from tests.support.configs.content_samples import COLLIDING_KEYS
from tests.support.configs.manifests import Cli, config, manifest
from tests.support.registry.logins import start_with_users

from rollbook_cli.manifests.file_loading import read_documents, read_manifests

pytestmark = pytest.mark.slow

HEAD = "apiVersion: rollbook.io/v1alpha1\nkind: "
POLICY = f"{HEAD}ServicePolicy\nspec:\n  service: db\n"

SCOPE = {"namespace": "shop", "group": "G"}
CHECK = {
    "type": "none",
    "path": "/",
    "port": 1,
    "interval": "5s",
    "timeout": 1,
    "failures": 1,
    "successes": 1,
}
COMPLETE = [
    manifest("Namespace", "shop", title="t", description="d", maxServices=9, maxInstances=9),
    manifest("ServicePolicy", **SCOPE, service="s", protectThreshold=0.5, check=CHECK, metadata={"a": "b"},
             balancing={"strategy": "random", "preferZone": 0.5, "slowStart": "1s"}, ephemeral=False,
             proxy={"timeout": "2m", "attempts": 2},
             clusters={"a": {"check": CHECK, "metadata": {"a": "b"}}}),
    manifest("ExternalInstance", **SCOPE, service="s", ip="127.0.0.1", port=1, cluster="a", weight=1,
             enabled=True, metadata={"a": "b"}, check=CHECK),
    manifest("InstanceOverride", **SCOPE, service="s", instance="127.0.0.1:1", enabled=True, weight=1,
             metadata={"a": "b"}, reason="r"),
    config("a", **SCOPE, type="json", description="d", tags=["a"], app="a", use="u", effect="e", schema="s",
           encryptedDataKey="k"),
    manifest("Configuration", dataId="a", file="content.txt"),
    manifest("GrayRelease", **SCOPE, dataId="a", ips=["10.0.0.1"], text="t", encryptedDataKey="k"),
    manifest("GrayRelease", dataId="a", tag="t", file="content.txt"),
    manifest("Role", "r", description="d", users=["ann"], serviceAccounts=["a/b"], kubernetesNamespaces=["a"],
             anonymous=False, grants=[{"access": "read", "namespace": "a", "group": "b", "dataId": "c"}]),
    {"kind": "List", "items": [config("a")]},
]  # fmt: skip

MISSING = object()
ODD_VALUES = [
    MISSING, None, True, -1, 0, 2**40, 2**64, 10**400, -0.0, 1e-9, 1e308, float("nan"), float("inf"),
    "", " ", ".", "..", "a/b", "?#%", "30d", "9" * 5000, "\x1b[31m", "\0", "a\r\nb", "\ud800", "中", "²",
    "[::1", "`", [], [None], ["a", 1], {}, {1: "a"}, {"\ud800": "a"}, {"a": {}}, {"a is required": 1},
    dt.date(2024, 1, 1), b"bytes", {"set"},
]  # fmt: skip


def list_paths(value, path=()):
    yield path
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from list_paths(value[key], (*path, key))


def list_mutations(original):
    """Yield the manifest with each of its fields replaced by each odd value."""
    for path in list_paths([original]):
        for value in ODD_VALUES if path else ():
            parent = root = json.loads(json.dumps([original]))
            for key in path[:-1]:
                parent = parent[key]
            if value is MISSING:
                del parent[path[-1]]
            else:
                parent[path[-1]] = copy.deepcopy(value)
            yield from root


def write_mutation(directory, value):
    try:
        text = json.dumps(value) if "{1: " not in repr(value) else yaml.safe_dump(value)
    except TypeError:  # Only YAML can express this value.
        text = yaml.safe_dump(value)
    (directory / "a.yaml").write_text(text)
    return directory / "a.yaml"


def read(path):
    return read_manifests([str(path)], namespace="public", group="DEFAULT_GROUP").records


def find_error(path):
    try:
        read(path)
    except click.ClickException as error:
        assert error.message.isprintable()  # noqa: PT017  # valid input is an acceptable outcome too
        return error.message
    return ""


@pytest.mark.parametrize("original", COMPLETE, ids=lambda each: each["kind"])
@pytest.mark.thorough
def test_any_value_in_any_field_is_read_or_rejected_with_its_position(tmp_path, original):
    (tmp_path / "content.txt").write_text("content")
    assert find_error(write_mutation(tmp_path, original)) == ""
    for value in list_mutations(original):
        error = find_error(write_mutation(tmp_path, value))
        assert re.fullmatch(
            rf"|no manifests found .*|{tmp_path}/a.yaml:\d+: .*(must |expected |spec.file).*", error
        ), value


@pytest.mark.parametrize("share", [0.02, pytest.param(1, marks=pytest.mark.thorough)])
async def test_values_that_only_the_registry_rejects_are_reported_with_their_file(start, tmp_path, share):
    cli, chance = Cli.as_user(await start_with_users(start), "root", tmp_path), random.Random(1)
    (tmp_path / "content.txt").write_text("content")
    for value in (each for original in COMPLETE for each in list_mutations(original)):
        if chance.random() < share and not find_error(file := write_mutation(tmp_path, value)):
            result = await cli.run("apply", "-f", file, "--dry-run", status=None)
            assert result.exit_code == 0 or f"(defined at {file}:" in result.stderr, (value, result.output)


@pytest.mark.parametrize("rounds", [80, pytest.param(400, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("dump", [yaml.safe_dump, json.dumps], ids=["yaml", "json"])
def test_a_damaged_file_is_read_or_rejected_with_its_name(tmp_path, dump, rounds):
    chance, file = random.Random(1), tmp_path / "a.yaml"
    pieces = [
        *"\x1b\0\t\n\r\x85\xa0\ufeff[]{}:,\"'\\|>%?#", "&a ", "*a", "<<: ", "---\n", "!!int ", "!!bool ",
        "!!float ", "!!timestamp ", "!!binary ", "!!set ", "!!omap ", "!!map ", "!x ",
        '"\\UFFFFFFFF"', "0x", "=",
    ]  # fmt: skip
    for _ in range(rounds):
        text = dump(chance.choice(COMPLETE))
        for _ in range(chance.randint(1, 2)):
            at = chance.choice([found.end() for found in re.finditer(": |\n|.$", text)])
            text = text[:at] + chance.choice(pieces) + text[at + chance.choice([0, 0, 1, 5]) :]
        file.write_text(text)
        error = find_error(file)
        assert not error or str(file) in error, text


BOMB = "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{<<: [*a{n - 1}, *a{n - 1}]}}\n" for n in range(1, 40))


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("a.yaml", POLICY + "  balancing:\n    slowStart: 30d\n",
         "6: invalid spec.balancing.slowStart '2592000s': must be a duration between 0s and 3600s"),
        ("a.yaml", POLICY + "  protectThreshold: .nan\n", "5: invalid spec.protectThreshold: must be a "),
        ("a.yaml", POLICY + "  # \x1b[0m\n", "5: invalid YAML: found the unprintable character U+001B"),
        ("a.yaml", POLICY + "  group: 2024-13-45\n", "5: invalid YAML: the value is not a valid timestamp"),
        ("a.yaml", POLICY + "  group: {{ group }}\n", "5: invalid YAML: a key must be a string"),
        ("a.yaml", POLICY + "  metadata: {on: a}\n", "5: invalid spec.metadata: must be an object"),
        ("a.yaml", f"{HEAD}ServicePolicy\nspec: {{}}", "3: spec.service is required: must be the name of a"),
        ("a.yaml", "a: &a [*a]", "1: invalid YAML: the alias *a must not be inside its own anchor"),
        ("a.yaml", BOMB, "18: invalid YAML: aliases must not expand to more than 1,000,000 values"),
        ("a.yaml", "a: " + "[" * 100_000, "1: invalid YAML: nested too deeply (the limit is 64 levels)"),
        ("a.yaml", COLLIDING_KEYS["integers"], "17: invalid YAML: too many unquoted keys have the same hash"),
        ("a.yaml", "a: 1" + ":1" * 3000, "1: invalid YAML: the number is too long (the limit is 4,300"),
        ("a.yaml", "%TAG !a! " + "a" * 2000 + "\n---", "1: invalid YAML: the %TAG directives are too long"),
        ("a.json", "[" * 100_000, "1: invalid JSON: nested too deeply (the limit is 64 levels)"),
        ("a.json", '{"spec": {"a": "}",\n"\\u0061": 2}}',
         "2: duplicate key spec.a (first defined at line 1)"),
        ("a.json", '{"kind": "List",\n"items": 1}', "2: invalid items: must be a list of manifests"),
        ("a.json", json.dumps({"kind": "List", "items": [config("a"), config("b", tags=1)]}, indent=1),
         "24: invalid spec.tags: must be a list, not an integer (in items[1])"),
    ],
    ids=lambda value: value[:30],
)  # fmt: skip
def test_an_error_names_the_line_and_the_accepted_form(tmp_path, name, text, error):
    (tmp_path / name).write_text(text)
    assert find_error(tmp_path).startswith(f"{tmp_path / name}:{error}")


@pytest.mark.parametrize("template", ['{{"{}": {}}}', "? {}\n: {}"], ids=["json", "yaml"])
def test_a_long_key_is_not_copied_for_every_value_below_it(tmp_path, template):
    (tmp_path / "a").write_text(template.format("k" * 50_000, [1] * 500))
    [document] = read_documents(tmp_path / "a")
    assert sum(map(len, document.lines)) < 500_000


def test_a_long_run_of_whitespace_is_read_without_libyaml(tmp_path, monkeypatch):
    monkeypatch.setattr(yaml, "CSafeLoader", None, raising=False)
    text = "a" + " " * 20_000 + "b"
    (tmp_path / "a").write_text(text)
    assert read_documents(tmp_path / "a")[0].value == text


@pytest.mark.parametrize(
    "content", ["a: 1\na: 2\n", "- !SHARDING {}\n", "{{ template }}\n", POLICY, "apiVersion: [\n"]
)
@pytest.mark.parametrize("name", ["content.yaml", "content.json"])
def test_a_file_that_a_manifest_refers_to_is_not_a_manifest(tmp_path, monkeypatch, content, name):
    (tmp_path / "manifests").mkdir()
    (tmp_path / name).write_text(content)
    (tmp_path / "manifests/a.json").write_text(
        json.dumps(manifest("Configuration", dataId="a", file=f"../{name}"))
    )
    monkeypatch.chdir(tmp_path)
    assert [record.text for record in read(".").values()] == [content]


def test_a_manifest_that_refers_to_itself_is_still_a_manifest(tmp_path):
    (tmp_path / "a.json").write_text(json.dumps(manifest("Configuration", dataId="a", file="a.json")))
    assert len(read(tmp_path)) == 1


@pytest.mark.parametrize("original", COMPLETE[:-1], ids=lambda each: each["kind"])
def test_an_empty_optional_field_is_equivalent_to_an_omitted_field(tmp_path, original):
    (tmp_path / "content.txt").write_text("content")
    for *parents, name in list(list_paths(original))[1:]:
        is_entry = isinstance(name, int) or name == "a"  # The keys of all maps in the examples are "a".
        is_pattern = "grants" in parents and name in {"group", "dataId"}
        if is_entry or is_pattern:
            continue
        parent = changed = json.loads(json.dumps(original))
        for key in parents:
            parent = parent[key]
        del parent[name]
        file = write_mutation(tmp_path, changed)
        expected = None if find_error(file) else read(file)
        parent[name] = None
        write_mutation(tmp_path, changed)
        assert (None if find_error(file) else read(file)) == expected, (parents, name)


async def test_apply_accepts_empty_fields_and_uses_the_given_namespace(registry):
    text = f"{HEAD}Configuration\nspec:\n  namespace:\n  dataId: a\n  description:\n  tags:\n  text: b\n"
    await Cli(registry).run("apply", "-f", "-", "-n", "shop", input=text)
    assert await registry.text("/configs/a?namespace=shop") == "b"


@pytest.mark.parametrize(
    ("value", "field"),
    [
        (config("a", descripton=None), "descripton"),
        (manifest("ServicePolicy", service="s", metadata={"a": None}), "spec.metadata"),
        (manifest("Role", "r", grants=[{"access": "write", "dataId": None}]), "spec.grants[0].dataId"),
    ],
)
def test_an_empty_unknown_field_map_value_or_grant_pattern_is_rejected(tmp_path, value, field):
    assert field in find_error(write_mutation(tmp_path, value))


def test_a_broken_link_is_not_skipped(tmp_path):
    (tmp_path / "a.yaml").write_text(POLICY)
    (tmp_path / "b.yaml").symlink_to("missing")
    assert find_error(tmp_path) == f"{tmp_path}/b.yaml: No such file or directory"


def test_an_empty_path_does_not_mean_the_current_directory():
    assert find_error("").startswith("invalid -f ''")


async def test_a_misspelled_strategy_causes_a_warning(registry):
    cli = Cli(registry)
    for strategy, hint in (("least-conections", "did you mean least-connections?"), ("xyz", "round-robin")):
        applied = await cli.apply([manifest("ServicePolicy", service="a", balancing={"strategy": strategy})])
        assert f"Warning: standard input:1: unknown strategy '{strategy}'" in applied.stderr
        assert hint in applied.stderr
        assert hint in (await cli.run("settings", "set", "b", "--strategy", strategy)).stderr
    assert "Warning" not in (await cli.run("settings", "set", "b", "--strategy", "random")).stderr


async def test_apply_warns_about_the_same_syntax_errors_as_config_put(registry):
    cli = Cli(registry)
    for data_id, spec, options in (("a.json", {}, ()), ("b", {"type": "json"}, ("--type", "json"))):
        manifests = [config(data_id, text="{", **spec)]
        put = await cli.run("config", "put", data_id, "-n", "other", *options, input="{")
        assert put.stderr.startswith(f"Warning: {data_id}")
        assert (await cli.apply(manifests, "--dry-run")).stderr == put.stderr
        assert (await cli.apply(manifests)).stderr == put.stderr


async def test_naming_the_default_type_is_not_a_change(registry):
    manifests = [config("a.yaml", type="yaml")]
    await Cli(registry).apply(manifests)
    assert "No changes" in (await Cli(registry).apply(manifests)).stdout
