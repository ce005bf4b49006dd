"""Validates a spec against the chart's CRDs without a Kubernetes API server."""

import functools
import re
from pathlib import Path

import jsonschema
import yaml

from rollbook_common.settings.parsing import parse_duration

CRDS = Path(__file__).parents[3] / "charts/rollbook/files/crds"

_CEL_TOKEN = re.compile(r"'[^']*'|&&|\|\||!(?!=)")
_CEL_OPERATORS = {"&&": "and", "||": "or", "!": "not "}


class _CelString(str):
    __slots__ = ()

    def matches(self, pattern):
        return re.search(pattern.replace("[:space:]", r"\s"), self, re.ASCII) is not None

    def contains(self, part):
        return part in self


class _CelObject(dict):
    def __getattr__(self, name):
        return _CelString(self[name])


def _check_rules(_validator, rules, value, _schema):
    """Evaluate the subset of CEL that ExternalInstance and ServicePolicy use, by translating it to Python."""
    names = {
        "self": [*map(_CelObject, value)]
        if isinstance(value, list)
        else (_CelObject if isinstance(value, dict) else _CelString)(value),
        "double": float,
        "duration": parse_duration,
    }
    for rule in rules:
        expression = _CEL_TOKEN.sub(lambda token: _CEL_OPERATORS.get(token[0], token[0]), rule["rule"])
        expression = re.sub(r"self\.map\((\w+), (.+)\)\.sum\(\)", r"sum(\2 for \1 in self)", expression)
        if not eval(expression, names):
            yield jsonschema.ValidationError(rule["message"])


_Validator = jsonschema.validators.extend(
    jsonschema.Draft4Validator, {"x-kubernetes-validations": _check_rules}
)


@functools.cache
def _load_schema(kind):
    crds = (yaml.safe_load(path.read_text()) for path in CRDS.iterdir())
    (crd,) = (each for each in crds if each["spec"]["names"]["kind"] == kind)
    return crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]


def _apply_defaults(value, schema):
    """Add the defaults, and reject undeclared fields as kubectl's strict validation does."""
    if "properties" not in schema:
        return value
    if unknown := value.keys() - schema["properties"].keys():
        raise jsonschema.ValidationError(f"unknown fields: {sorted(unknown)}")
    return {
        name: _apply_defaults(value[name], field) if name in value else field["default"]
        for name, field in schema["properties"].items()
        if name in value or "default" in field
    }


def admit_spec(kind, spec):
    """Return the spec that the API server would store, or raise ``jsonschema.ValidationError``."""
    stored = _apply_defaults(spec, _load_schema(kind))
    _Validator(_load_schema(kind)).validate(stored)
    return stored
