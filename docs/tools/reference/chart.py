"""Renders the Helm chart's values, alerts, and custom resources."""

import functools
import json
import operator
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import yaml
from docs.tools.reference.markdown import ROOT, format_table, format_text

CHART: Final = ROOT / "charts/rollbook"

_KEY: Final = re.compile(r"(?P<indent> *)(?P<key>[A-Za-z][A-Za-z0-9]*):")
_DESCRIPTION: Final = re.compile(r" *# -- (?P<text>.+)")
_TEMPLATE_VARIABLE: Final = re.compile(r"\{\{ \$(?:labels\.)?(\w+)[^}]*\}\}")


class Value(NamedTuple):
    path: tuple[str, ...]
    default: Any
    description: str


def parse_values(values_yaml: str) -> Iterator[Value]:
    """Yield the values that follow a comment starting with ``--``, in order."""
    defaults = yaml.safe_load(values_yaml)
    description = ""
    path: tuple[str, ...] = ()
    for line in values_yaml.splitlines():
        if comment := _DESCRIPTION.fullmatch(line):
            description = comment["text"]
        elif key := _KEY.match(line):
            path = (*path[: len(key["indent"]) // 2], key["key"])
            if description:
                yield Value(path, functools.reduce(operator.getitem, path, defaults), description)
            description = ""


def render_values() -> str:
    """Render one table for each large group of values, so that a search leads to the right part."""
    values = list(parse_values((CHART / "values.yaml").read_text()))
    names = [value.path[0] for value in values]
    groups: dict[str, list[tuple[str, str, str]]] = {}
    for path, default, description in values:
        heading = f"`{path[0]}`" if names.count(path[0]) > 2 else "General"  # noqa: PLR2004
        groups.setdefault(heading, []).append(
            (f"`{'.'.join(path)}`", f"`{json.dumps(default)}`", description)
        )
    headings = ("Value", "Default", "Description")
    return "\n\n".join(f"## {heading}\n\n{format_table(headings, rows)}" for heading, rows in groups.items())


def render_alerts(group_name: str) -> str:
    groups = yaml.safe_load((CHART / "files/alerts.yaml").read_text())["groups"]
    (group,) = [group for group in groups if group["name"] == group_name]
    rows = [
        (
            f"`{rule['alert']}`",
            rule["labels"]["severity"].capitalize(),
            rule.get("for", ""),
            _format_annotation("{summary}. {description}".format(**rule["annotations"])),
        )
        for rule in group["rules"]
    ]
    return format_table(("Alert", "Severity", "Delay", "Meaning and response"), rows)


def _format_annotation(text: str) -> str:
    return format_text(_TEMPLATE_VARIABLE.sub(lambda variable: variable[1].upper(), text))


def render_resource(kind: str) -> str:
    definitions = [yaml.safe_load(path.read_text()) for path in (CHART / "files/crds").iterdir()]
    (spec,) = [item["spec"] for item in definitions if item["spec"]["names"]["kind"] == kind]
    schema = spec["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    return format_table(("Field", "Default", "Description"), _list_fields(schema))


def _list_fields(schema: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield a row for each field that has a description, followed by the rows for its own fields."""
    for name, field in schema.get("properties", {}).items():
        if "description" not in field:
            continue
        default = "Required" if name in schema.get("required", ()) else ""
        if "default" in field:
            default = "`" + json.dumps(field["default"]).strip('"') + "`"
        description = format_text(field["description"])
        if "enum" in field:
            description += " Values: " + ", ".join(f"`{value}`" for value in field["enum"]) + "."
        yield f"`{prefix}{name}`", default, description
        yield from _list_fields(field, f"{prefix}{name}.")
        yield from _list_fields(field.get("items", {}), f"{prefix}{name}[].")
