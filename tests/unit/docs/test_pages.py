"""Runs the code blocks of every page as a reader would, or validates them against the code."""

import ast
import dataclasses
import json
import re
import shlex
import shutil
import tomllib

import click
import jsonschema
import msgspec
import pytest
import yaml
from tests.support.programs.doc_examples import (
    DEVELOPER_PAGES,
    PAGES,
    ROOT,
    Command,
    Reader,
    blocks,
    commands,
    installs_example,
    names_other_hosts,
)
from tests.support.storage.record_exports import parse_export

from rollbook.errors import ProblemDetails
from rollbook.model import ServiceList
from rollbook_bridge.cli import main as bridge
from rollbook_cli.commands import main as rollbook
from rollbook_common.api.responses import ExplainedInstance
from rollbook_common.kubernetes.extra_services import parse_extra_services
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator.cli import main as operator
from rollbook_operator.configs.core.config_map_parser import parse_config_map
from rollbook_operator.core import pod_annotations
from rollbook_operator.endpoint_slices.core.service_annotations import ExposedService, parse_service
from rollbook_operator.webhook.cli import main as webhook
from rollbook_registry.app.cli import main as registry
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.tools.etcd.cli import main as etcd
from rollbook_registry.tools.records.cli import main as records
from rollbook_sidecar.cli import main as sidecar

BLOCKS = [block for page in PAGES for block in blocks(page)]
PROGRAMS = {
    "rollbook": rollbook,
    "rollbook-registry": registry,
    "rollbook-records": records,
    "rollbook-etcd": etcd,
    "rollbook-sidecar": sidecar,
    "rollbook-operator": operator,
    "rollbook-webhook": webhook,
    "rollbook-bridge": bridge,
}

NOT_RUN = {
    "sudo": "changes the host; tests/main_job/test_server_guides.py runs these commands in a directory",
    "kubectl": "needs a cluster; tests/cluster/test_manual.py runs the tutorial",
    "helm": "needs a cluster",
    "docker": "needs a container engine and an image registry",
    "make": "takes minutes, and some targets run these tests",
    "git": "needs the repository's URL",
    "gh": "needs a published release",
    "cd": "follows git clone",
    "python3 -m venv": "the tests already run in a virtual environment",
    "source": "activates that environment",
    "pip": "needs the network, except for the packages in examples/",
    "sqlite3": "needs a damaged database; see tests/integration/test_rescue.py",
    "dig": "needs a DNS server; see tests/interop",
    "java": "needs an application",
    "rollbook config import sql/ry_config_*.sql": "needs RuoYi-Cloud; see tests/interop",
    "rollbook config import dump.sql": "needs a dump; see tests/unit/cli/test_namespace_choice.py",
    "rollbook config promote": "needs two environments; see tests/unit/cli/configs/test_key_commands.py",
    "rollbook config replace": "asks for confirmation; see tests/unit/cli/configs/test_key_commands.py",
    "rollbook config rollout": "needs connected clients; see tests/unit/cli/configs/test_rollout.py",
    "rollbook roles set shop-pods": "needs a registry that authenticates pods",
    "rollbook user logout": "needs an identity provider; see tests/console/test_single_sign_on.py",
}
"""Commands that the reader skips, with the reason. Their commands are still validated."""

RUN = {
    *PROGRAMS,
    "rollbook dev",
    "rollbook register",
    "rollbook watch",
    "curl",
    "echo",
    "export",
    "head",
    "openssl",
    "python3 -m http.server",
}
DEVELOPER_TOOLS = {".ci/run", ".venv/bin/pytest", ".venv/bin/python", "python", "eval"}
MODULE_ROOTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"][
    "pythonpath"
]


def blocks_in(*languages):
    return [pytest.param(block, id=block.where) for block in BLOCKS if block.language in languages]


def is_for_developers(block):
    return block.where.partition(":")[0] in DEVELOPER_PAGES


def is_run(command):
    is_skipped = command.program in NOT_RUN or any(
        f"{part} ".startswith(f"{name} ") for part in command.text.split(" | ") for name in NOT_RUN
    )
    return installs_example(command) or not (is_skipped or names_other_hosts(command.text))


def runnable_steps(page):
    """Yield the page's runnable examples as (block, command). The command is None for a Python program."""
    for block in blocks(page):
        if is_for_developers(block):
            continue
        if block.language == "python":
            yield block, None
        elif block.language in {"console", "sh"}:
            yield from ((block, command) for command in commands(block) if is_run(command))


SPRING_TUTORIAL = "docs/getting-started/spring-cloud.md"
RUNNABLE_PAGES = [page for page in PAGES if any(runnable_steps(page)) and page != SPRING_TUTORIAL]


def is_introduction(page):
    """Return whether this is the README or a getting started page. Other pages are tested only nightly."""
    return page == "README.md" or page.startswith("docs/getting-started/")


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=() if is_introduction(page) else pytest.mark.thorough)
        for page in RUNNABLE_PAGES
    ],
)
async def test_examples_work_as_documented(page, tmp_path):
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed")
    async with Reader(tmp_path) as reader:
        for block, command in runnable_steps(page):
            try:
                await (reader.follow(command) if command else reader.run(block))
            except (AssertionError, TimeoutError) as error:
                error.add_note(f"in the example at {block.where}")
                raise


@pytest.mark.slow
async def test_the_spring_tutorial_works_with_a_registry_that_requires_logins(tmp_path, monkeypatch):
    monkeypatch.setenv("ROLLBOOKCONFIG", str(tmp_path / "contexts.json"))
    (tmp_path / "password").write_text("a-long-password")
    (tmp_path / "nacos.sql").write_text(
        "INSERT INTO config_info (data_id, group_id, tenant_id, content)"
        " VALUES ('orders.yaml', 'DEFAULT_GROUP', 'dev', 'currency: EUR');"
    )
    start = "rollbook-registry --auth users --nacos-admin-password-file password"
    async with Reader(tmp_path) as reader:
        await reader.follow(Command(start, ""))
        await reader.follow(Command("export ROLLBOOK_AT=", ""))
        for _, command in runnable_steps(SPRING_TUTORIAL):
            # These options stand in for the answers to the two prompts.
            text = command.text.replace("-u nacos", "-u nacos --password-file password")
            text = text.replace("config import", "config import --yes")
            await reader.follow(Command(text, command.output))
        await reader.follow(Command("rollbook config get orders.yaml -n shop", "currency: EUR"))


def test_user_pages_are_run_and_developer_pages_are_not():
    assert {"README.md", "docs/getting-started/local.md", "docs/guides/python-sdk.md"} <= {*RUNNABLE_PAGES}
    assert {"CONTRIBUTING.md", "SECURITY.md", "docs/development/testing.md"} <= {*PAGES} - {*RUNNABLE_PAGES}


@pytest.mark.slow
@pytest.mark.parametrize("block", blocks_in("console", "sh"))
def test_commands_refer_to_things_that_exist(block):
    """Check programs, flags, make targets, extras, files and modules, even in commands that are not run."""
    for command in commands(block):
        assert command.program in {*NOT_RUN, *RUN, *(DEVELOPER_TOOLS if is_for_developers(block) else ())}
        for module in re.findall(r"\bpython -m ([\w.]+)", command.text):
            paths = [ROOT / root / module.replace(".", "/") for root in MODULE_ROOTS]
            assert any((p / "__main__.py").exists() or p.with_suffix(".py").exists() for p in paths), module
        for call in re.findall(r"(?:^|-- )(rollbook[a-z-]*(?: .*)?)", command.text.replace("\\\n", " ")):
            check_call(shlex.split(re.split(r" [<>|] ", call)[0], comments=True))
        for target in re.findall(r"\bmake ([a-z-]+)", command.text):
            assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)
        for extras in re.findall(r"'\.\[([a-z,]+)\]'", command.text):
            known = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
            assert {*extras.split(",")} <= known.keys()
        for file in re.findall(r"(?<![\w/])(?:charts|examples|tests|\.ci)/[\w./-]+", command.text):
            assert (ROOT / file).exists(), file
        for value in re.findall(r"--set ([\w.]+)=", command.text):
            check_values(nested(value.split("."), None), types=False)


def check_call(words):
    """Validate a Rollbook command line with the program's own parser."""
    program = PROGRAMS[words[0]]
    context = program.make_context(words[0], words[1:])
    if isinstance(program, click.Group):
        name, command, rest = program.resolve_command(context, [*context._protected_args, *context.args])
        command.make_context(name, rest, parent=context)


def nested(path, value):
    return {path[0]: nested(path[1:], value)} if path else value


def check_values(values, *, types=True):
    """Validate chart values against the schema. With ``types=False``, check only the key names."""
    schema = json.loads((ROOT / "charts/rollbook/values.schema.json").read_text())
    found = jsonschema.Draft7Validator(schema).iter_errors(values)
    assert [e.message for e in found if types or e.validator == "additionalProperties"] == []


@pytest.mark.slow
@pytest.mark.parametrize("block", blocks_in("yaml"))
def test_yaml_blocks_are_valid_manifests_or_chart_values(block):
    for item in yaml.safe_load_all(block.text):
        if item.get("kind") == "ConfigMap":
            published = parse_config_map(
                {**item, "metadata": {"namespace": "shop", "uid": "", **item["metadata"]}}
            )
            assert (len(published.configs), published.problems) == (len(item["data"]), ())
        elif item.get("kind") == "Service":
            service = {**item, "metadata": {"namespace": "shop", "uid": "", **item["metadata"]}}
            parsed = parse_service(service, rules=NamespaceRules.parse_rules((), ""), allowed_namespaces=())
            assert isinstance(parsed, ExposedService), parsed
        elif "apiVersion" in item:
            kinds = [
                yaml.safe_load(path.read_text()) for path in (ROOT / "charts/rollbook/files/crds").iterdir()
            ]
            (kind,) = [k for k in kinds if k["spec"]["names"]["kind"] == item["kind"]]
            jsonschema.validate(item, kind["spec"]["versions"][0]["schema"]["openAPIV3Schema"])
        elif "metadata" in item:
            extra_services, _ = parse_extra_services(item)
            assert item["metadata"]["annotations"].keys() <= {
                *pod_annotations.KNOWN_ANNOTATIONS,
                *extra_services,
            }
        elif "services" in item:  # a Compose file
            mounted = {
                each.partition(":")[0] for service in item["services"].values() for each in service["volumes"]
            }
            assert mounted == item["volumes"].keys()
        elif not any(key.startswith(("scrape_configs", "spring.")) for key in item):
            check_values(item)


@pytest.mark.parametrize("block", blocks_in("toml"))
def test_toml_blocks_are_valid_settings_or_project_files(block, tmp_path):
    if "project" in tomllib.loads(block.text):
        return
    (tmp_path / "rollbook.toml").write_text(block.text)
    context = registry.make_context("rollbook-registry", ["--config", str(tmp_path / "rollbook.toml")])
    fields = {field.name for field in dataclasses.fields(RegistrySettings)}
    given = {name: value for name, value in context.params.items() if name in fields}
    assert RegistrySettings(**given) != RegistrySettings()


@pytest.mark.parametrize("block", blocks_in("json"))
def test_json_is_a_response_a_role_or_records(block):
    if block.text.startswith('{"key":') and '"value":' in block.text.splitlines()[0]:
        for line in map(json.loads, block.text.splitlines()):
            assert not isinstance(
                RECORD_CODEC.decode_record(KeyChange(line["key"], json.dumps(line["value"]).encode())),
                UnreadableRecord,
            )
        return
    if '"grants":' in block.text:
        record = f'{{"key":"role/example","value":{json.dumps(json.loads(block.text))}}}'
        assert parse_export(record.encode()).notes == []
        return
    text = re.sub(r"(?<=[{,])…|,…", "", block.text).replace('"instance":{}', '"instance":null')
    (fits,) = [type_ for type_ in (ProblemDetails, ServiceList, ExplainedInstance) if decodes_as(type_, text)]
    assert fits


def decodes_as(type_, text):
    try:
        msgspec.json.decode(text, type=type_)
    except msgspec.ValidationError:
        return False
    return True


@pytest.mark.parametrize("block", blocks_in("python"))
def test_python_is_valid(block):
    compile(block.text, block.where, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.parametrize("block", blocks_in("text"))
def test_text_contains_no_commands(block):
    """Commands belong in console or sh blocks, where they are run or validated."""
    programs = {"$", *NOT_RUN, *RUN, *DEVELOPER_TOOLS}
    assert [line for line in block.text.splitlines() if line.partition(" ")[0] in programs] == []


def test_every_block_has_a_language_that_is_checked():
    # test_sidecar_page.py checks the only ini block, a systemd unit.
    checked = {"console", "sh", "python", "yaml", "toml", "json", "text"}
    others = [(b.where.partition(":")[0], b.language) for b in BLOCKS if b.language not in checked]
    assert others == [("docs/guides/outside-kubernetes.md", "ini")]
