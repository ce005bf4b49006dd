"""Tests that ``--check-config`` accepts and rejects the same files as the start of each program."""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import pkgutil
import re
import socket
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.programs.doc_examples import ROOT
from tests.support.programs.processes import LoggedProcess
from tests.support.storage.encryption_keys import NEW
from tests.support.timeouts import TIMEOUT

from rollbook_bridge.cli import main as bridge
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.settings.declarations import SettingsCommand, list_settings
from rollbook_operator.app import create_token_reader
from rollbook_operator.cli import main as operator
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.webhook.cli import main as webhook
from rollbook_operator.webhook.settings import WebhookSettings
from rollbook_registry.app.cli import main as registry
from rollbook_registry.app.settings import RegistrySettings
from rollbook_sidecar.app import _make_token_reader
from rollbook_sidecar.cli import main as sidecar
from rollbook_sidecar.settings import SidecarSettings

SECRET = "s3cr3t"
"""A string in the invalid files that must not appear in any message."""


class Program(NamedTuple):
    command: object
    settings: type
    flags: str
    started: str = "serving"


# In flags, {NAME} is a file from the `files` fixture, and {port} is a loopback port that nothing listens on.
PROGRAMS = {
    "registry": Program(
        registry, RegistrySettings, "--data-dir={data} --http-port=0 --session-port=0 --nacos=false"
    ),
    "sidecar": Program(sidecar, SidecarSettings, "--registry=127.0.0.1:{port} --lookup-port=0"),
    "operator": Program(
        operator,
        OperatorSettings,
        "--registry=127.0.0.1:{port} --kubeconfig={kubeconfig} --pod-namespace=a --health-port=0",
    ),
    "webhook": Program(
        webhook,
        WebhookSettings,
        "--sidecar-image=a --sidecar-registry=127.0.0.1:{port} --kubeconfig={kubeconfig} --pod-namespace=a "
        "--health-port=0 --https-port=0",
        "started",
    ),
    "bridge": Program(
        bridge,
        BridgeSettings,
        "--registry=127.0.0.1:{port} --remote=https://127.0.0.1:{port} --remote-grpc-port={port} --name=a "
        "--host=127.0.0.1 --port=0",
        "started",
    ),
}


class Case(NamedTuple):
    """A setting, the names of a valid file and of invalid files, and the flags that put it to use."""

    program: str
    flag: str
    valid: str
    invalid: str
    flags: str = ""


TLS = "--tls-certificate-file={certificate} --tls-key-file={key}"
ETCD = "--etcd-endpoints=https://127.0.0.1:{port} --etcd-start-wait=1s"
ETCD_TLS = ETCD + " --etcd-certificate-file={certificate} --etcd-key-file={key}"
NOTIFY = "--notify-url-file={url} --notify-secret-file={keys}"
OIDC = (
    "--auth=users --oidc-issuer=https://127.0.0.1:{port} --oidc-client-id=a --oidc-administrator-groups=a "
    "--oidc-client-secret-file={token}"
)
PEERS = "--peers=0=127.0.0.1:{port},1=127.0.0.1:{other_port} --ordinal=0"

CASES = [
    Case("registry", "--encryption-keys-file", "keys", "empty hexadecimal variable"),
    Case("registry", "--tls-certificate-file", "certificate", "text", TLS),
    Case("registry", "--tls-key-file", "key", "other_key", TLS),
    Case("registry", "--check-ca-file", "ca", "text"),
    Case("registry", "--peer-secret-file", "keys", "short", PEERS),
    Case("registry", "--nacos-admin-password-file", "token", "short code_page"),
    Case("registry", "--etcd-ca-file", "ca", "text", ETCD),
    Case("registry", "--etcd-certificate-file", "certificate", "text", ETCD_TLS),
    Case("registry", "--etcd-key-file", "key", "other_key", ETCD_TLS),
    Case("registry", "--etcd-password-file", "token", "code_page", ETCD + " --etcd-user=a"),
    Case("registry", "--notify-url-file", "url", "text", NOTIFY),
    Case("registry", "--notify-secret-file", "keys", "short", NOTIFY),
    Case("registry", "--oidc-client-secret-file", "token", "empty", OIDC),
    Case("registry", "--oidc-ca-file", "ca", "text", OIDC),
    Case("sidecar", "--registry-ca", "ca", "text"),
    Case("sidecar", "--token-file", "token", "text"),
    Case("operator", "--registry-ca", "ca", "text"),
    Case("operator", "--token-file", "token", "text"),
    Case("operator", "--kubeconfig", "kubeconfig", "broken_yaml mismatched_kubeconfig missing_plugin"),
    Case("webhook", "--sidecar-registry-ca", "ca", "text"),
    Case("webhook", "--kubeconfig", "kubeconfig", "empty misshapen_kubeconfig"),
    Case("bridge", "--registry-ca", "ca", "text"),
    Case("bridge", "--token-file", "token", "text"),
    Case("bridge", "--remote-ca-file", "ca", "text"),
    Case("bridge", "--remote-credentials-file", "login", "short"),
]

RETRIED = {("sidecar", "--token-file"), ("operator", "--token-file")}
"""Files that a program reads for each connection. If one is invalid, it starts but cannot log in."""


def make_kubeconfig(authority, **user):
    cluster = {
        "server": f"https://127.0.0.1:{free_port()}",
        "certificate-authority-data": encode(authority.file),
    }
    return json.dumps(
        {
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{"name": "a", "cluster": cluster}],
            "users": [{"name": "a", "user": {key.replace("_", "-"): value for key, value in user.items()}}],
        }
    )


def encode(path):
    return base64.b64encode(path.read_bytes()).decode()


@pytest.fixture
def files(tmp_path):
    authority = Authority(tmp_path)
    certificate, key = authority.issue()
    _, other_key = authority.issue(into=tmp_path / "other")
    embedded = {"client_certificate_data": encode(certificate)}
    plugin = {"apiVersion": "client.authentication.k8s.io/v1"}
    contents = {
        "keys": NEW,
        "token": "a-long-enough-token\n",
        "login": "name:password\n",
        "url": f"http://127.0.0.1:{free_port()}/\n",
        "kubeconfig": make_kubeconfig(authority, **embedded, client_key_data=encode(key)),
        "plugin": make_kubeconfig(authority, exec=plugin | {"command": "touch", "args": [f"{tmp_path}/ran"]}),
        "empty": "",
        "short": SECRET,
        "text": f"{SECRET} is on\ntwo lines\n",
        "code_page": f"{SECRET}-Schlüssel",
        "hexadecimal": "5a" * 32,
        "variable": "${ENCRYPTION_KEY}\n",
        "broken_yaml": f'token: "{SECRET}',
        "misshapen_kubeconfig": f"users: {SECRET}",
        "mismatched_kubeconfig": make_kubeconfig(authority, **embedded, client_key_data=encode(other_key)),
        "missing_plugin": make_kubeconfig(authority, exec=plugin | {"command": "./missing"}),
    }
    for name, content in contents.items():
        (tmp_path / name).write_text(content, encoding="cp1252")
    return {name: tmp_path / name for name in (*contents, "missing", "data")} | {
        "ca": authority.file,
        "certificate": certificate,
        "key": key,
        "other_key": other_key,
        "directory": tmp_path,
        "port": free_port(),
        "other_port": free_port(),
    }


def make_arguments(case, name, files):
    """Return the command line. The flag under test comes last, so it overrides an earlier occurrence."""
    words = f"{PROGRAMS[case.program].flags} {case.flags} {case.flag}={{{name}}}".split()
    return [word.format(**files) for word in words]


def check(case, name, files, flag="--check-config"):
    return CliRunner().invoke(PROGRAMS[case.program].command, [*make_arguments(case, name, files), flag])


def describe(value):
    return f"{value.program}{value.flag}" if isinstance(value, Case) else value


def test_every_program_with_settings_is_covered():
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    commands = {name: pkgutil.resolve_name(target) for name, target in scripts.items()}
    found = {name for name, command in commands.items() if isinstance(command, SettingsCommand)}
    assert found == {f"rollbook-{name}" for name in PROGRAMS}


def test_every_file_setting_has_a_case():
    found = {
        (name, item.flag)
        for name, program in PROGRAMS.items()
        for item in list_settings(program.settings)
        if (item.is_path and not item.flag.endswith("-dir")) or re.search(r"-(files?|ca|path)$", item.flag)
    }
    found.remove(("registry", "--saved-splits-file"))  # The registry must start even without this file.
    found.remove(("registry", "--nacos-context-path"))  # This is a URL path.
    assert found == {(case.program, case.flag) for case in CASES}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=describe)
def test_a_valid_file_is_accepted_without_side_effects(case, files, tmp_path, monkeypatch):
    def forbid(*arguments):
        pytest.fail(f"the check used the network: {arguments}")

    for method in ("bind", "connect", "connect_ex"):
        monkeypatch.setattr(socket.socket, method, forbid)
    # Without this function, which macOS and conda-forge's Python lack, credentials need temporary files.
    if hasattr(os, "memfd_create"):
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = set(tmp_path.rglob("*"))
    assert check(case, case.valid, files).output == "the settings are valid\n"
    printed = tomllib.loads(check(case, case.valid, files, "--print-config").stdout)
    assert printed[case.flag.removeprefix("--")] == str(files[case.valid])
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=describe)
def test_an_invalid_file_is_reported_with_its_flag_and_without_its_content(case, files):
    names = ("missing", "directory", *case.invalid.split())
    for flag, name in itertools.product(("--check-config", "--print-config"), names):
        result = check(case, name, files, flag)
        assert result.exit_code == 2, (flag, name, result.output)
        assert case.flag in result.stderr
        assert SECRET not in result.output


def is_sampled(case):
    """Return whether a case runs on every change. Only the case for the webhook's CA file does."""
    return (case.program, case.flag) == ("webhook", "--sidecar-registry-ca")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "name"),
    [
        pytest.param(case, name, marks=() if is_sampled(case) else pytest.mark.thorough)
        for case in CASES
        if (case.program, case.flag) not in RETRIED
        for name in (case.valid, *case.invalid.split())
    ],
    ids=describe,
)
async def test_a_program_starts_if_and_only_if_the_check_passes(case, name, files):
    is_valid = (await asyncio.to_thread(check, case, name, files)).exit_code == 0
    script = Path(sys.executable).with_name(f"rollbook-{case.program}")
    async with LoggedProcess(str(script), *make_arguments(case, name, files)) as process:
        if is_valid:
            await process.wait_for_log_event(PROGRAMS[case.program].started)
        else:
            assert await asyncio.wait_for(process.process.wait(), TIMEOUT) != 0
    if not is_valid:
        assert case.flag in str(process.log)
        assert SECRET not in str(process.log)


@pytest.mark.parametrize("name", ["token", "login", "empty", "text", "code_page", "missing"])
def test_a_token_file_passes_the_check_if_and_only_if_the_program_can_log_in_with_it(name, files):
    tokens = {"operator": create_token_reader(files[name])(), "sidecar": None}
    with contextlib.suppress(OSError):
        tokens["sidecar"] = _make_token_reader(files[name])()
    for program, flag in RETRIED:
        result = check(Case(program, flag, "", ""), name, files)
        assert (result.exit_code == 0) == (tokens[program] is not None)


@pytest.mark.parametrize("flag", ["--peer-secret-file", "--etcd-ca-file", "--oidc-ca-file"])
def test_a_file_of_a_disabled_feature_is_ignored_as_it_is_at_startup(flag, files):
    assert check(Case("registry", flag, "", ""), "missing", files).exit_code == 0


def test_the_check_does_not_run_a_credential_plugin(files, tmp_path):
    assert check(Case("operator", "--kubeconfig", "", ""), "plugin", files).exit_code == 0
    assert not (tmp_path / "ran").exists()


def test_a_private_key_in_place_of_inline_certificates_is_not_repeated(files):
    key = files["key"].read_text()
    result = CliRunner().invoke(sidecar, ["--registry=127.0.0.1", f"--registry-ca={key}", "--check-config"])
    assert result.exit_code == 2
    assert key.splitlines()[1] not in result.output
