"""Merges kubeconfig files the way kubectl does, and prepares the result for the ``kubernetes`` package.

When several files set the same value, kubectl uses the first. The ``kubernetes`` package uses the last
``current-context`` instead, so letting it merge the files could select a different cluster than kubectl.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from rollbook.parsers.findings import ContentError
from rollbook_common.files.text_encoding import decode_text
from rollbook_common.files.yaml_loader import LimitedLoader

SECTIONS: Final = {"clusters": "cluster", "users": "user", "contexts": "context"}
PATH_FIELDS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
# removed in Kubernetes 1.26 and 1.19, respectively
UNSUPPORTED_CREDENTIALS: Final = ("auth-provider", "username")


def read_kubeconfig(paths: str) -> dict[str, Any]:
    """Return a kubeconfig that contains only the current context.

    ``paths`` is a list of files in the format of the ``KUBECONFIG`` variable.

    Raises:
        LookupError: the files contain no usable context.
    """
    kubeconfig = _read_current_context(paths)
    (entry,) = kubeconfig["users"]
    entry["user"] = _run_credential_plugin(entry["user"])
    return kubeconfig


@contextlib.contextmanager
def preview_kubeconfig(paths: str) -> Iterator[dict[str, Any]]:
    """Provide the result of `read_kubeconfig` in a form that can be loaded without side effects.

    A credential plugin is looked up but not run, because it may connect to a server or ask for a login.

    The ``kubernetes`` package writes embedded certificates and keys to temporary files, so they are replaced
    with files in memory. That is possible only on Linux. Elsewhere, the package deletes its files on exit.
    """
    kubeconfig = _read_current_context(paths)
    cluster, user = kubeconfig["clusters"][0]["cluster"], kubeconfig["users"][0]["user"]
    plugin = user.pop("exec", None)
    if plugin is not None and shutil.which(plugin["command"]) is None:
        raise LookupError(f"kubeconfig credential plugin {plugin['command']} is not an executable file")
    with contextlib.ExitStack() as stack:
        for section, field in itertools.product((cluster, user), PATH_FIELDS):
            if f"{field}-data" in section and hasattr(os, "memfd_create"):
                file = stack.enter_context(os.fdopen(os.memfd_create(field), "wb", buffering=0))
                file.write(base64.b64decode(section.pop(f"{field}-data")))
                section[field] = f"/proc/self/fd/{file.fileno()}"
        yield kubeconfig


def _read_current_context(paths: str) -> dict[str, Any]:
    files = [Path(path).expanduser() for path in paths.split(os.pathsep) if path]
    existing = [file for file in files if file.exists()]
    if not existing:
        raise LookupError(f"{paths}: no such file")
    merged: dict[str, Any] = {"current-context": "", **{section: {} for section in SECTIONS}}
    for file in existing:
        config = _load_kubeconfig(file)
        try:
            _merge_kubeconfig(merged, config, file.absolute().parent)
        except AttributeError, KeyError, TypeError:
            raise LookupError(
                f"{file} is not a kubeconfig: clusters, users and contexts must be lists of named entries"
            ) from None
    name = merged["current-context"]
    if not name:
        raise LookupError(f"{paths}: current-context is not set; run `kubectl config use-context NAME`")
    context = _find_section(merged, "contexts", name, paths)
    cluster = _find_section(merged, "clusters", context.get("cluster"), paths)
    user = _find_section(merged, "users", context["user"], paths) if context.get("user") else {}
    if not cluster.get("server"):
        raise LookupError(f"{paths}: cluster {context['cluster']!r} has no server")
    if unsupported := next((field for field in UNSUPPORTED_CREDENTIALS if user.get(field)), ""):
        raise LookupError(
            f"{paths}: user {context['user']!r} authenticates with {unsupported}, which is not supported; "
            "use client-certificate, token, tokenFile or exec"
        )
    proxy = str(cluster.get("proxy-url") or "")
    if proxy and not proxy.startswith(("http://", "https://")):
        shown = re.sub(r"(?<![^/])[^/]*@", "***@", proxy)  # the lookbehind keeps the search linear
        raise LookupError(f"{paths}: invalid proxy-url {shown!r}: must be a URL such as http://HOST:PORT")
    return {
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": name, "user": user}],
    }


def _load_kubeconfig(file: Path) -> dict[str, Any]:
    try:
        text = decode_text(file.read_bytes())
        loaded = LimitedLoader(yaml.SafeLoader(text), text).get_single_data() or {}
    except ContentError as error:
        raise LookupError(f"{file} is not valid YAML: {error}") from None
    except (yaml.YAMLError, ValueError) as error:
        # PyYAML's message quotes the offending line, which may contain a token.
        mark = getattr(error, "problem_mark", None)
        place = f"line {mark.line + 1}, column {mark.column + 1}" if mark else "the file's encoding"
        raise LookupError(f"{file} is not valid YAML: check {place}") from None
    if not isinstance(loaded, dict):
        raise LookupError(  # noqa: TRY004  # this is an invalid file, not an argument of the wrong type
            f"{file} is not a kubeconfig: expected a YAML mapping with clusters, users and contexts"
        )
    return loaded


def _merge_kubeconfig(merged: dict[str, Any], config: dict[str, Any], directory: Path) -> None:
    merged["current-context"] = merged["current-context"] or config.get("current-context") or ""
    for section, kind in SECTIONS.items():
        for item in config.get(section) or []:
            # Drop empty values, because the kubernetes package would treat them as set.
            values = {field: value for field, value in (item.get(kind) or {}).items() if value}
            for field in PATH_FIELDS:
                if field in values:
                    values[field] = str(directory / values[field])
            if "tokenFile" in values:
                values.pop("token", None)  # otherwise the kubernetes package would ignore tokenFile
            plugin = values.get("exec")
            if plugin and os.sep in plugin["command"]:
                values["exec"] = {**plugin, "command": str(directory / plugin["command"])}
            merged[section].setdefault(item["name"], values)


def _find_section(merged: dict[str, Any], section: str, name: str | None, paths: str) -> dict[str, Any]:
    if name not in merged[section]:
        known = ", ".join(map(repr, merged[section])) or "none"
        raise LookupError(f"{paths}: {name!r} not found in {section} (available: {known})")
    found: dict[str, Any] = merged[section][name]
    return found


def _run_credential_plugin(user: dict[str, Any]) -> dict[str, Any]:
    """Run the user's credential plugin, and replace the ``exec`` section with the credentials it returns.

    The ``kubernetes`` package can run plugins itself, but it hides their standard error, where they print
    login codes, and it only logs their failures.
    """
    plugin = user.get("exec")
    if plugin is None:
        return user
    request = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": False}}
    environment = {item["name"]: item["value"] for item in plugin.get("env") or []}
    try:
        finished = subprocess.run(  # noqa: S603  # the command comes from the user's own kubeconfig
            [plugin["command"], *(plugin.get("args") or [])],
            env={**os.environ, **environment, "KUBERNETES_EXEC_INFO": json.dumps(request)},
            stdout=subprocess.PIPE,
            check=True,
        )
        status = json.loads(finished.stdout)["status"]
    except (OSError, subprocess.CalledProcessError, ValueError, KeyError) as error:
        raise LookupError(f"kubeconfig credential plugin {plugin['command']} failed: {error}") from None
    fields = {"clientCertificateData": "client-certificate-data", "clientKeyData": "client-key-data"}
    given = {
        field: base64.b64encode(status[name].encode()).decode()
        for name, field in fields.items()
        if status.get(name)
    }
    if status.get("token"):
        given["token"] = status["token"]
    return {**{field: value for field, value in user.items() if field != "exec"}, **given}
