"""Tests that a command that Rollbook offers means the same when it is pasted into a shell."""

import ast
import itertools
import re
import subprocess
from pathlib import Path
from string.templatelib import Interpolation, Template

import click
import pytest

from rollbook.net.http_client import service_url_path
from rollbook_cli.commands import main
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.tools.records.cli import main as records_main

ROOT = Path(__file__).parents[3]
PROGRAMS = {"rollbook": main, "rollbook-records": records_main}
NAMES = ["plain", "a b", "it's", '"a"', "$HOME", "$(id)", "`id`", "*", "?", "a;b", "a!b", "~", "#a", "{a,b}"]
NAMES += ["a\\b", "订单", "-", "--", "-n", "-old", "--help", "-a b", ""]

WITHOUT_NAMESPACE = {"context", "diff", "doctor", "login", "namespace", "namespaces", "roles", "user"}
"""The subcommands that ``--namespace`` does not affect."""

PROGRAM = rf"(?<![\w/.-])(rollbook( ({'|'.join(main.commands)})s?|-\w+|(?= \{{))|kubectl|helm|curl)"
MAY_BUILD_COMMAND = re.compile(
    r'(rollbook(-\w+)?|kubectl|helm|curl) [^`\n]*(\{|"\n)|shlex|shell_commands|follow_ups'
)
"""Selects the files that are worth parsing, because parsing all of them takes several seconds."""


@pytest.fixture(scope="module")
def source():
    """Return the location and the syntax node of each expression that could build a command."""
    return [
        (f"{path.relative_to(ROOT)}:{node.lineno}", node)
        for path in ROOT.glob("*/rollbook*/**/*.py")
        if MAY_BUILD_COMMAND.search(text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.JoinedStr | ast.TemplateStr | ast.Call)
    ]


def split_in_shell(commands):
    """Return the words that Bash passes to each command, with history expansion enabled as in a terminal."""
    lines = "".join(f"printf '%s\\0' {command}; echo\n" for command in commands)
    script = f"set -o history -H\n{lines}"
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True, cwd=ROOT)
    return [line.split("\0")[:-1] for line in done.stdout.splitlines()]


def parse(words):
    """Return the raw arguments and options that the real parser finds, without running the command."""
    program, *rest = words
    command = PROGRAMS[program]
    context = click.Context(command)
    while isinstance(command, click.Group):
        _, command, rest = command.resolve_command(context, rest)
        context = click.Context(command, parent=context)
    values, unexpected, _ = command.make_parser(context).parse_args(rest)
    assert not unexpected, words
    found = [values[each.name] for each in command.params if isinstance(each, click.Argument)]
    arguments = [word for each in found for word in (each if isinstance(each, tuple) else [each])]
    return [word for word in arguments if isinstance(word, str)], values


def get_text(node):
    """Return the text of an f-string or a t-string, with ``{}`` in place of each value."""
    return "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)


def is_rollbook_template(node):
    return isinstance(node, ast.TemplateStr) and get_text(node).startswith("rollbook")


def test_every_offered_command_passes_any_name_to_the_real_parser(source):
    texts = {get_text(node) for _, node in source if is_rollbook_template(node)}
    assert "rollbook config rollback {} {}" in texts
    cases = []
    for text, name in itertools.product(sorted(texts), NAMES):
        first, *rest = text.split("{}")
        template = Template(first, *(part for each in rest for part in (Interpolation(name), each)))
        takes_scope = text.startswith("rollbook ") and text.split()[1] not in WITHOUT_NAMESPACE
        scope = {"namespace": name, "group": name} if takes_scope else {}
        cases.append((format_command(template, **scope), [name] * len(rest), scope))
    commands = split_in_shell(command for command, _, _ in cases)
    for words, (command, expected, scope) in zip(commands, cases, strict=True):
        arguments, options = parse(words)
        assert (arguments, {name: options[name] for name in scope}) == (expected, scope), command


def test_every_offered_command_names_its_namespace_and_only_options_that_exist(source):
    calls = {node.args[0]: node for _, node in source if isinstance(node, ast.Call) and node.args}
    for place, template in source:
        if not is_rollbook_template(template):
            continue
        assert template in calls, f"{place}: pass the template directly, so that this test can check the call"
        call, words = calls[template], get_text(template).split()
        names = [each.arg for each in call.keywords if each.arg]
        for name in names:
            parse([*words, f"--{name.replace('_', '-')}", "--help"])
        if words[0] == "rollbook" and words[1] not in WITHOUT_NAMESPACE:
            assert "namespace" in names or "scope" in ast.unparse(call), place


def test_no_command_is_built_by_hand(source):
    command_with_value = re.compile(PROGRAM + r"( [\w./=-]+)* [\w./=-]*\{\}")
    offenders = [
        place
        for place, node in source
        if (isinstance(node, ast.JoinedStr) and command_with_value.search(get_text(node)))
        or (
            isinstance(node, ast.Call)
            and ast.unparse(node.func) == "shlex.join"
            and "'rollbook'" in ast.unparse(node)
        )
    ]
    assert not offenders, f"use format_command or format_follow_up in {', '.join(offenders)}"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"all_namespaces": True, "healthy": False, "selector": None}, "rollbook get --all-namespaces"),
        (
            {"limit": 0, "metadata": ["a=1", "b=2 3"]},
            "rollbook get --limit 0 --metadata a=1 --metadata 'b=2 3'",
        ),
    ],
)
def test_options_become_flags(options, expected):
    assert format_command(t"rollbook get", **options) == expected


def test_other_programs_receive_their_values_in_place():
    commands = [format_command(t"curl -u {name} {['-H', name]} url") for name in NAMES]
    assert split_in_shell(commands) == [["curl", "-u", name, "-H", name, "url"] for name in NAMES]


async def paste(cli, output, start):
    """Run the first command in the output that begins with ``start``."""
    command = re.search(f"`({start} .*?)`", output)[1]
    ((_, *words),) = split_in_shell([command])
    return await cli(*words)


@pytest.mark.parametrize("service", ["orders", "-订单$HOME;it's*!"])
async def test_a_pasted_hint_ignores_the_namespace_of_the_context(cli, registry, service):
    await cli("login", registry.url, "-n", "prod")
    for namespace, ip in {"prod": "10.0.0.1", "public": "10.0.0.2"}.items():
        path = f"{service_url_path(service)}/instances?namespace={namespace}&group=G"
        await registry.request("POST", path, json={"ip": ip, "port": 80})
    failed = await cli("offline", "-n", "public", "--group", "G", "--", service, "x", status=1)
    listed = (await paste(cli, failed.output, "rollbook get")).output
    assert ("10.0.0.1" in listed, "10.0.0.2" in listed) == (False, True)


@pytest.mark.parametrize("option", ["--context", "--at"])
async def test_a_pasted_hint_changes_only_the_registry_and_namespace_that_it_came_from(
    cli, start, tmp_path, option
):
    staging, prod = await start(), await start(data_dir=tmp_path / "prod")
    for name, registry in {"staging": staging, "prod": prod}.items():
        await cli("login", registry.url, "--context", name, "-n", "shop")
        for namespace in ("public", "shop"):
            await cli("config", "put", "-n", namespace, "--", "-a.txt", "-", input="1")
            await cli("config", "gray", "start", "--tag=t", "-n", namespace, "--", "-a.txt", "-", input="2")
    server = {"--context": "staging", "--at": staging.url}[option]
    shown = await cli("config", "clients", option, server, "-n", "public", "--", "-a.txt")

    await paste(cli, shown.output, "rollbook config gray stop")

    for name, namespace in itertools.product(("staging", "prod"), ("public", "shop")):
        listed = await cli("config", "gray", "list", "--context", name, "-n", namespace, "--", "-a.txt")
        assert ("tag_t" not in listed.output) == ((name, namespace) == ("staging", "public"))
