"""``rollbook apply``, ``diff -f`` and ``export`` with a real registry."""

import asyncio
import json
import random
import re
import textwrap

import pytest
import yaml
from click.testing import CliRunner
from tests.support.registry.logins import CHEAP
from tests.support.registry.tables import for_each

from rollbook_cli.commands import main
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher

HEAD = "apiVersion: rollbook.io/v1alpha1\nkind: "

DATABASE = f"""\
# The primary.
{HEAD}ExternalInstance
metadata:
  name: db
spec:
  service: db
  ip: 127.0.0.1
  port: 5432
  metadata: {{role: primary}}
  check: {{type: none, interval: 500ms, timeout: 0.1}}
"""

ALL = f"""\
{DATABASE}---
{HEAD}ServicePolicy
metadata: {{name: db}}
spec:
  service: db
  protectThreshold: 0.3
  balancing: {{strategy: least-connections, slowStart: 1m}}
  clusters: {{DEFAULT: {{check: {{type: http, path: /up}}}}}}
---
{HEAD}InstanceOverride
spec: {{service: db, instance: "127.0.0.1:5432", weight: 0.5, reason: disk swap}}
---
{HEAD}Namespace
metadata: {{name: test}}
spec: {{title: Test, maxServices: 10}}
---
{HEAD}Configuration
spec: {{dataId: db.yaml, namespace: test, text: "pool: 5"}}
"""

pytestmark = pytest.mark.usefixtures("capture_logs")


async def apply(run, text, *arguments):
    return await run("apply", "-f", "-", *arguments, input=text)


@pytest.mark.slow
async def test_a_second_apply_writes_nothing(run, registry):
    status, output = await apply(run, ALL)
    assert status == 0, output
    assert output.splitlines() == [
        "Namespace/test created",
        "ServicePolicy/public/DEFAULT_GROUP/db created",
        "ExternalInstance/public/DEFAULT_GROUP/db/127.0.0.1:5432:DEFAULT created",
        "InstanceOverride/public/DEFAULT_GROUP/db/127.0.0.1:5432:DEFAULT created",
        "Configuration/test/DEFAULT_GROUP/db.yaml created",
        "5 records changed (5 in the manifests)",
    ]
    assert await apply(run, ALL) == (0, "No changes: 5 records already up to date\n")
    status, output = await apply(run, ALL.replace("Title: Test", "").replace("0.5", "0.75"))
    assert (status, output.splitlines()[-1]) == (0, "1 record changed (5 in the manifests)")


@pytest.mark.slow
async def test_applying_an_export_changes_nothing(run, tmp_path):
    await apply(run, ALL)
    status, output = await run("export", "-A", "--configs")
    assert status == 0, output
    assert [each["kind"] for each in yaml.safe_load_all(output)] == [
        "Namespace",
        "ServicePolicy",
        "ExternalInstance",
        "InstanceOverride",
        "Configuration",
    ]
    assert (await apply(run, output))[1].splitlines()[-1] == "No changes: 5 records already up to date"
    (tmp_path / "all.json").write_text((await run("export", "-A", "--configs", "-o", "json"))[1])
    assert await run("apply", "-f", str(tmp_path)) == (0, "No changes: 5 records already up to date\n")
    assert [each["kind"] for each in yaml.safe_load_all((await run("export"))[1])] == [
        "ServicePolicy",
        "ExternalInstance",
        "InstanceOverride",
    ]


@pytest.mark.slow
async def test_prune_deletes_only_records_of_the_same_set(run):
    await run("register", "other", "127.0.0.1:1", "--check", "none")
    await apply(run, DATABASE.replace("5432", "1111"), "--prune", "others")
    await apply(run, ALL, "--prune", "shop")
    status, output = await apply(run, DATABASE, "--prune", "shop", "--dry-run")
    assert (status, output.count("would be deleted"), output.splitlines()[-1]) == (
        0,
        4,
        "4 records would change (1 in the manifests)",
    )
    status, output = await apply(run, DATABASE, "--prune", "shop")
    assert (status, len(re.findall(r"^\S+ deleted$", output, re.MULTILINE))) == (0, 4)
    assert await apply(run, DATABASE, "--prune", "shop") == (
        0,
        "No changes: 1 record already up to date\n",
    )
    left = [each["spec"]["port"] for each in yaml.safe_load_all((await run("export", "-A", "--configs"))[1])]
    assert sorted(left) == [1, 1111, 5432]


async def test_diff_shows_what_apply_would_change(run, tmp_path):
    file = tmp_path / "db.yaml"
    file.write_text(DATABASE)
    status, output = await run("diff", "-f", str(file))
    assert (status, "+  role: primary\n" in output) == (1, True), output
    await run("apply", "-f", str(file))
    assert await run("diff", "-f", str(file)) == (0, "")
    file.write_text(DATABASE.replace("primary}", "replica}"))
    status, output = await run("diff", "-f", str(file))
    assert (status, "-  role: primary\n+  role: replica\n" in output) == (1, True)
    file.write_text("a: [")
    status, output = await run("diff", "-f", str(file))
    assert (status, f"{file}:1: invalid YAML: " in output) == (2, True), output


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        b"\xef\xbb\xbf" + DATABASE.encode(),
        DATABASE.replace("\n", "\r\n").encode(),
        b"\xff\xfe" + DATABASE.encode("utf-16-le"),
        f"kind: List\nitems:\n-\n{textwrap.indent(DATABASE, '  ')}".encode(),
    ],
    ids=["byte-order mark", "CRLF", "UTF-16", "list"],
)
async def test_apply_accepts_common_encodings_and_list_manifests(run, tmp_path, data):
    (tmp_path / "DB.YAML").write_bytes(data)
    status, output = await run("apply", "-f", str(tmp_path))
    assert (status, output.splitlines()[-1]) == (0, "1 record changed (1 in the manifests)")


@pytest.mark.slow
@for_each(
    ("text", "reason"),
    [
        (DATABASE.replace("  port", "\tport"), "9: invalid YAML: found a tab character; indent with spaces"),
        (DATABASE.replace("port: 5432", "port:\xa05432"), "9: invalid YAML: found a non-breaking space"),
        (DATABASE.replace("port: 5432", "port: a"), "9: invalid spec.port: must be an integer, not a string"),
        (DATABASE.replace("port: 5432", "port: 99999"), "9: invalid spec.port 99999: must be "),
        (DATABASE.replace("port", "prot"), "9: unknown field spec.prot: expected one of "),
        (DATABASE.replace("role: primary", "version: 1.10"), "10: invalid spec.metadata"),
        (DATABASE.replace("500ms", "soon"), "11: invalid spec.check.interval 'soon': must be a duration"),
        (DATABASE.replace("  ip", "  service: x\n  ip"),
         "8: duplicate key spec.service (first defined at line 7)"),
        (DATABASE.replace("ExternalInstance", "Deployment"), "3: invalid kind 'Deployment': must be one of "),
        (DATABASE.replace("v1alpha1", "v1"),
         "2: invalid apiVersion 'rollbook.io/v1': must be rollbook.io/v1alpha1"),
        (f"{DATABASE}---\n{DATABASE}", "14: ExternalInstance/public/DEFAULT_GROUP/db/127.0.0.1:5432:"),
    ],
)  # fmt: skip
async def test_an_error_names_the_line_and_nothing_is_written(run, tmp_path, text, reason):
    (tmp_path / "a.yaml").write_text(DATABASE.replace("5432", "1"))
    (tmp_path / "b.yaml").write_text(text)
    status, output = await run("apply", "-f", str(tmp_path / "b.yaml"), "-f", str(tmp_path))
    assert f"Error: {tmp_path}/b.yaml:{reason}" in output
    assert (status, output.count("\n")) == (1, 1)
    assert await run("export") == (0, "")


DURATION = "a duration such as 500ms, 15s, 1m30s, 2h or 1d"
INSTANCE_KEY = "ip:port[:cluster[:owner]], with IPv6 addresses in brackets"


@pytest.mark.parametrize(
    ("kind", "spec", "line", "field", "accepted"),
    [
        ("ServicePolicy", "check:\n    interval: x", 6, "spec.check.interval", DURATION),
        ("ServicePolicy", "check:\n    timeout: x", 6, "spec.check.timeout", DURATION),
        ("ServicePolicy", "balancing:\n    slowStart: x", 6, "spec.balancing.slowStart", DURATION),
        ("ServicePolicy", "clusters: {a: {check: {timeout: x}}}", 5, "spec.clusters[...].check.timeout",
         DURATION),
        ("InstanceOverride", "weight: 1\n  instance: x", 6, "spec.instance", INSTANCE_KEY),
    ],
)  # fmt: skip
async def test_a_value_that_cannot_be_normalized_is_reported_at_its_own_field(
    run, tmp_path, kind, spec, line, field, accepted
):
    file = tmp_path / "a.yaml"
    file.write_text(f"{HEAD}{kind}\nspec:\n  service: db\n  {spec}\n")
    expected = f"Error: {file}:{line}: invalid {field} 'x': must be {accepted}\n"
    assert await run("apply", "-f", str(file)) == (1, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", ""),
        ("a.yaml", "# Only a comment.\n---\n"),
        ("a.yaml", "kind: List\nitems: []\n"),
        ("a.txt", DATABASE),
    ],
    ids=["empty file", "empty document", "empty list", "unsupported extension"],
)
async def test_input_without_manifests_is_rejected_and_prunes_nothing(run, tmp_path, name, text):
    await apply(run, DATABASE, "--prune", "shop")
    (tmp_path / name).write_text(text)
    assert await run("apply", "-f", str(tmp_path), "--prune", "shop") == (
        1,
        f"Error: no manifests found in {tmp_path} (supported file extensions: .yaml, .yml, .json)\n",
    )
    assert await apply(run, DATABASE, "--prune", "shop") == (
        0,
        "No changes: 1 record already up to date\n",
    )


async def test_an_empty_file_is_ignored_if_another_file_contains_manifests(run, tmp_path):
    (tmp_path / "a.yaml").write_text(DATABASE)
    (tmp_path / "b.yaml").write_text("")
    status, output = await run("apply", "-f", str(tmp_path / "b.yaml"), "-f", str(tmp_path))
    assert (status, output.splitlines()[-1]) == (0, "1 record changed (1 in the manifests)")


async def test_configuration_content_can_come_from_a_separate_file(run, tmp_path):
    (tmp_path / "shop.yaml").write_text("greeting: hello\n", encoding="utf-16")
    manifest = f"{HEAD}Configuration\nspec: {{dataId: shop.yaml, file: shop.yaml}}\n"
    (tmp_path / "configs.yaml").write_text(manifest)
    status, output = await run("apply", "-f", str(tmp_path))
    assert status == 0, output
    assert await run("config", "get", "shop.yaml") == (0, "greeting: hello\n")
    (tmp_path / "configs.yaml").write_text(manifest.replace("file: shop", "file: missing"))
    status, output = await run("apply", "-f", str(tmp_path / "configs.yaml"))
    assert (status, "configs.yaml:3: missing.yaml: No such file" in output) == (1, True), output


async def test_records_managed_by_custom_resources_are_not_applied_or_exported(run, registry):
    body = {
        "ip": "127.0.0.1",
        "port": 5432,
        "ephemeral": False,
        "check": {"type": "none"},
        "metadata": {"rollbook.io/resource": "shop/db"},
    }
    assert (await registry.request("POST", "/services/db/instances", json=body))[0] == 201
    status, output = await apply(run, DATABASE)
    assert (status, "it is managed by ExternalInstance shop/db; make the change" in output) == (1, True)
    assert await run("export") == (0, "")


async def test_namespace_option_is_the_default_for_manifests(run):
    await apply(run, DATABASE, "--namespace", "test")
    (found,) = json.loads((await run("get", "db", "-n", "test", "-o", "json"))[1])
    assert len(found["instances"]) == 1


async def test_an_ipv6_address_may_be_written_in_any_form(run):
    manifest = DATABASE.replace("127.0.0.1", '"::FFFF:7F00:1"').replace("5432", "1")
    assert (await apply(run, manifest, "--prune", "a"))[0] == 0
    assert await apply(run, manifest, "--prune", "a") == (0, "No changes: 1 record already up to date\n")
    status, output = await apply(run, DATABASE, "--prune", "a")
    assert (status, len(re.findall(r"^\S+ deleted$", output, re.MULTILINE))) == (0, 1)


async def test_roles_can_be_applied_and_exported(start, tmp_path):
    registry = await start(auth="users")
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", "correct horse", by=UNRESTRICTED_CLIENT, admin=True)
    (tmp_path / "login").write_text("root:correct horse")
    (tmp_path / "roles.yaml").write_text(
        f"{HEAD}Role\nmetadata: {{name: team}}\nspec: {{users: [root], "
        "grants: [{access: write, namespace: shop, dataId: 'orders-*'}]}\n"
    )

    async def run(*arguments):
        arguments = (*arguments, "--at", registry.url, "--token-file", str(tmp_path / "login"))
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        return result.exit_code, result.output

    file = ("-f", str(tmp_path / "roles.yaml"))
    assert await run("apply", *file) == (0, "Role/team created\n1 record changed (1 in the manifests)\n")
    assert await run("apply", *file) == (0, "No changes: 1 record already up to date\n")
    assert list(yaml.safe_load_all((await run("export", "-A"))[1])) == [
        yaml.safe_load((tmp_path / "roles.yaml").read_text())
    ]
    (tmp_path / "roles.yaml").write_text((tmp_path / "roles.yaml").read_text().replace("root", "nobody"))
    status, output = await run("apply", *file)
    assert (status, "cannot apply Role/team: " in output) == (1, True)


def instance_manifests(*services):
    spec = "spec: {{service: {}, namespace: full, ip: 127.0.0.1, port: 1, check: {{type: none}}}}\n"
    return "---\n".join(f"{HEAD}ExternalInstance\n{spec.format(name)}" for name in services)


@pytest.mark.slow
async def test_one_rejected_record_prevents_all_writes(run, registry):
    await registry.request("PUT", "/namespaces/full", json={"max_services": 0})
    files = f"{ALL}---\n{instance_manifests('a')}---\n{HEAD}Configuration\nspec: {{dataId: '?', text: a}}\n"
    for option in ((), ("--dry-run",)):
        status, output = await apply(run, files, *option)
        assert status == 1
        assert (
            "cannot apply ExternalInstance/full/DEFAULT_GROUP/a/127.0.0.1:1:DEFAULT: limit_reached: "
            in output
        )
        assert "cannot apply Configuration/public/DEFAULT_GROUP/?: bad_value: " in output
        assert output.endswith("Error: validation failed, so nothing was written\n")
    assert [each["kind"] for each in yaml.safe_load_all((await run("export", "-A", "--configs"))[1])] == [
        "Namespace"
    ]
    # A quota increase applies to the other manifests in the same run.
    more = f"{HEAD}Namespace\nmetadata: {{name: full}}\nspec: {{maxServices: 1}}\n"
    assert (await apply(run, f"{instance_manifests('a')}---\n{more}"))[0] == 0


@pytest.mark.slow
async def test_records_that_exceed_a_quota_only_together_are_not_written(run, registry):
    quota = f"{HEAD}Namespace\nmetadata: {{name: full}}\nspec: {{maxServices: %d}}\n---\n"
    policy = f"---\n{HEAD}ServicePolicy\nspec: {{namespace: full, service: b, protectThreshold: 0.5}}\n"
    files = instance_manifests("a") + policy
    for option in ((), ("--dry-run",)):
        status, output = await apply(run, quota % 1 + files, *option)
        assert (status, "would exceed a quota: limit_reached: " in output) == (1, True), output
        assert (await run("export", "-A"))[1] == ""
    assert (await apply(run, quota % 2 + files))[0] == 0
    status, output = await apply(run, instance_manifests("a", "b", "c"))
    reason = "cannot apply ExternalInstance/full/DEFAULT_GROUP/c/127.0.0.1:1:DEFAULT: limit_reached: "
    assert (status, reason in output) == (1, True), output


@pytest.mark.slow
async def test_rerunning_apply_resumes_after_a_partial_failure(run, registry, monkeypatch):
    async def check_nothing(*_):
        """Simulate another writer using up the quota after the check has passed."""

    monkeypatch.setattr("rollbook_cli.manifests.changes._check_quotas", check_nothing)
    await registry.request("PUT", "/namespaces/full", json={"max_services": 2})
    files = f"{instance_manifests('a', 'b', 'c')}---\n{HEAD}Configuration\nspec: {{dataId: d, text: a}}\n"
    status, output = await apply(run, files)
    name = "ExternalInstance/full/DEFAULT_GROUP/{}/127.0.0.1:1:DEFAULT {}"
    assert (status, output.splitlines()[:-1]) == (
        1,
        [
            name.format("a", "created"),
            name.format("b", "created"),
            name.format("c", "was not applied"),
            "Configuration/public/DEFAULT_GROUP/d was not applied",
            "Run the same command again to apply the remaining changes.",
        ],
    )
    await registry.request("PUT", "/namespaces/full", json={"max_services": 3})
    assert (await apply(run, files))[1].splitlines() == [
        name.format("c", "created"),
        "Configuration/public/DEFAULT_GROUP/d created",
        "2 records changed (4 in the manifests)",
    ]


@pytest.mark.slow
async def test_apply_shows_that_it_removes_a_split(run):
    policy = f"{HEAD}ServicePolicy\nspec: {{service: orders, proxy: {{timeout: 3s}}}}"
    await run("settings", "set", "orders", "--proxy-timeout", "1s")
    await run("split", "orders", "version=v2", "0%")
    for arguments, result in [(["--dry-run"], "would be changed"), ([], "changed")]:
        status, output = await apply(run, policy, *arguments)
        assert status == 0, output
        assert [line for line in output.splitlines()[:-1] if not line.startswith("Note: ")] == [
            f"ServicePolicy/public/DEFAULT_GROUP/orders {result}",
            '  balancing.split: [{"selector": "version=v2", "percent": 0.0}] -> (unset)',
            '  proxy.timeout: "1s" -> "3s"',
        ]


@pytest.mark.slow
async def test_apply_does_not_show_values_that_can_be_secret(run):
    await apply(run, ALL)
    changed = ALL.replace("role: primary", "dsn: hunter2").replace("/up", "'/up?token=hunter2'")
    _, output = await apply(run, changed.replace('"pool: 5"', '"pool: hunter2", encryptedDataKey: hunter2'))
    assert [line for line in output.splitlines() if line.startswith(" ")] == [
        "  clusters.DEFAULT.check.path: changed (value not shown)",
        "  metadata.role: removed (value not shown)",
        "  metadata.dsn: added (value not shown)",
        "  text: changed (value not shown)",
        "  encryptedDataKey: added (value not shown)",
    ]
