"""Generates the curl, Python, and Java examples shown on service and configuration pages."""

import json
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.console.text.translation import gettext

SIDECAR_URL: Final = "http://localhost:8849"

_PYTHON: Final = """\
import asyncio

from rollbook import Client


async def main() -> None:
    async with Client({address}) as client:
{body}


asyncio.run(main())"""


class CodeExample(NamedTuple):
    title: str
    code: str


def make_service_examples(key: ServiceKey, url: str) -> list[CodeExample]:
    """Return examples that look up a service. ``url`` is the registry's URL as seen by the viewer."""
    python = f"""\
        service = await client.subscribe({_format_arguments(key.name, key)})
        print(service.pick().url_host)"""
    java = (
        "NamingService naming = NacosFactory.createNamingService(properties);\n"
        "Instance instance = naming.selectOneHealthyInstance("
        f"{json.dumps(key.name)}, {json.dumps(key.group)});"
    )
    path = f"/services/{quote(key.name, safe='')}"
    return _make_examples(key, url, f"{path}/pick", path, python, java)


def make_config_examples(key: ConfigKey, url: str) -> list[CodeExample]:
    """Return examples that read a configuration. ``url`` is the registry's URL as seen by the viewer."""
    python = f"""\
        async with client.config({_format_arguments(key.data_id, key)}) as config:
            print(config.text)"""
    java = (
        "ConfigService configs = NacosFactory.createConfigService(properties);\n"
        f"String text = configs.getConfig({json.dumps(key.data_id)}, {json.dumps(key.group)}, 5000);"
    )
    path = f"/configs/{quote(key.data_id, safe='')}"
    return _make_examples(key, url, path, path, python, java)


def _make_examples(
    key: ServiceKey | ConfigKey, url: str, sidecar_path: str, path: str, python_body: str, java: str
) -> list[CodeExample]:
    scheme, _, host = url.partition("://")
    query = urlencode(_find_scope(key))
    sidecar_url, registry_url = f"{SIDECAR_URL}{sidecar_path}?{query}", f"{url}{path}?{query}"
    address = f"{'rollbooks' if scheme == 'https' else 'rollbook'}://{host}"
    properties = [
        ("serverAddr", host),
        *([("namespace", key.namespace)] if key.namespace != DEFAULT_NAMESPACE else []),
    ]
    settings = "".join(f"properties.put({json.dumps(n)}, {json.dumps(value)});\n" for n, value in properties)
    return [
        CodeExample(gettext("Sidecar API (from inside a pod)"), format_command(t"curl {sidecar_url}")),
        CodeExample(gettext("Registry HTTP API"), format_command(t"curl {registry_url}")),
        CodeExample(gettext("Python SDK"), _PYTHON.format(address=json.dumps(address), body=python_body)),
        CodeExample(
            gettext("Java (Nacos client)"), f"Properties properties = new Properties();\n{settings}{java}"
        ),
    ]


def _find_scope(key: ServiceKey | ConfigKey) -> dict[str, str]:
    """Return the namespace and group arguments for a code example.

    The namespace is included even if it is ``public``, because a sidecar and the SDK default to their pod's
    namespace.
    """
    return {"namespace": key.namespace} | ({} if key.group == DEFAULT_GROUP else {"group": key.group})


def _format_arguments(name: str, key: ServiceKey | ConfigKey) -> str:
    scope = [f"{argument}={json.dumps(value)}" for argument, value in _find_scope(key).items()]
    return ", ".join([json.dumps(name), *scope])
