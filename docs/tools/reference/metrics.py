"""Renders the Prometheus metrics.

Many metrics are exported only when a feature is in use, so this module reads their declarations from the
source code instead of scraping a process. Tests guard against declarations that it does not recognize.
"""

import ast
import functools
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from docs.tools.reference.markdown import ROOT, format_table, format_text

SECTIONS: Final = {
    "registry": "registry/",
    "registry-configs": "registry/rollbook_registry/configs/",
    "replication": "registry/rollbook_registry/replication/",
    "sidecar": "sidecar/",
    "proxy": "sidecar/rollbook_sidecar/proxy/",
    "sidecar-configs": "sidecar/rollbook_sidecar/configs/",
    "operator": "operator/",
    "webhook": "operator/rollbook_operator/webhook/",
    "bridge": "bridge/",
}
"""A metric belongs to the last section whose directory contains the file that declares it."""


class Metric(NamedTuple):
    name: str
    type: str
    labels: tuple[str, ...]
    help: str
    section: str


def render(section: str) -> str:
    rows = [
        (
            f"`{metric.name}`",
            metric.type.capitalize(),
            ", ".join(f"`{label}`" for label in metric.labels),
            format_text(metric.help).removesuffix(".") + ".",
        )
        for metric in find_metrics()
        if metric.section == section
    ]
    return format_table(("Metric", "Type", "Labels", "Description"), rows)


def list_source_files() -> list[Path]:
    return sorted({path for directory in SECTIONS.values() for path in (ROOT / directory).rglob("*.py")})


@functools.cache
def find_metrics() -> list[Metric]:
    found = (
        _parse_declaration(node, str(path.relative_to(ROOT)))
        for path in list_source_files()
        if re.search("counter|gauge|histogram", text := path.read_text(), re.IGNORECASE)
        for node in ast.walk(ast.parse(text))
    )
    return sorted(filter(None, found))


def _parse_declaration(node: ast.AST, source: str) -> Metric | None:
    """Return the metric that a syntax node declares, or None.

    A declaration is a call such as ``Counter(name, help, labels)``, or a ``(name, help, lambda)`` tuple in a
    table of gauges.
    """
    if isinstance(node, ast.Call):
        types = re.findall("counter|gauge|histogram", ast.unparse(node.func).rpartition(".")[2].lower())
        arguments = [*node.args, *(keyword.value for keyword in node.keywords if keyword.arg == "labels")]
    elif isinstance(node, ast.Tuple) and source.endswith("metrics.py"):
        types = ["gauge"] if node.elts and isinstance(node.elts[-1], ast.Lambda) else []
        arguments = node.elts
    else:
        return None
    if not types or len(_find_strings(arguments[:2])) < 2:  # noqa: PLR2004  # the name and the help text
        return None
    name, help_text, *labels = _find_strings(arguments)
    if source.startswith("sidecar/") and not name.startswith("rollbook_"):
        name = f"rollbook_sidecar_{name}"
    if types[0] == "counter":
        name = name.removesuffix("_total") + "_total"
    *_, section = (section for section, directory in SECTIONS.items() if source.startswith(directory))
    return Metric(name, types[0], tuple(labels), help_text, section)


def _find_strings(nodes: Iterable[ast.expr]) -> list[str]:
    """Return the string literals among the nodes, including those in tuples and lists."""
    found = []
    for node in nodes:
        if isinstance(node, ast.Tuple | ast.List):
            found += _find_strings(node.elts)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found.append(node.value)
    return found
