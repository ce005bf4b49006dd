"""A Markdown extension that renders the registry's OpenAPI document as Markdown.

It replaces the comments ``<!-- openapi: routes -->`` and ``<!-- openapi: schemas -->``. General-purpose
plugins either render in the browser, where the site's search cannot see the text, or repeat the shared
parameters and errors for every route. This extension describes them once.
"""

import collections
import functools
import inspect
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

from rollbook.errors import HTTP_STATUS_BY_CODE, PROBLEM_CONTENT_TYPE
from rollbook_registry.api.declarations.openapi import build_openapi_document
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

type Json = dict[str, Any]

_SCHEMAS_PAGE: Final = "http-api-schemas.md"
_MARKER: Final = re.compile(r"<!-- openapi: (routes|schemas) -->")
_MIN_SHARED_USES: Final = 6

# The document has no tags, because they would rename the classes of generated clients.
_SECTIONS: Final = {
    "Services and instances": r"/services(/{service})?|.*instances(/{key}(/beat|/definition)?)?",
    "Overrides": r".*/(overrides?|offline|online|memberships)",
    "Service settings and namespaces": r".*/settings|/namespaces.*|/quotas/.*",
    "Configurations": r"/config(?!.*/gray).*",
    "Gray releases": r".*/gray.*",
    "Users and roles": r"/(users|roles|permissions).*",
    "Diagnostics": (
        r".*/(events|explain|split-callers|pods|private-instances|client-problems|drift|rejections|cluster)"
        r"|/outages.*"
    ),
    "Other routes": r".*",
}


class HttpReference(Extension):
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        # Run before the built-in preprocessors, which would set the comments aside as raw HTML.
        md.preprocessors.register(_MarkerExpander(md), "http_reference", 100)


class _MarkerExpander(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        renderers = {"routes": _render_routes, "schemas": _render_schemas}
        text = _MARKER.sub(lambda m: "\n\n".join(renderers[m[1]](_build_document())), "\n".join(lines))
        return text.split("\n")


@functools.cache
def _build_document() -> Json:
    # The server is never started, so it opens no ports or files.
    return build_openapi_document(RegistryServer(RegistrySettings()).routes())


def _render_routes(document: Json) -> Iterator[str]:
    routes = [
        (path, method, operation)
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    ]
    uses = collections.Counter(
        _describe_parameter(parameter)
        for *_, operation in routes
        for parameter in operation.get("parameters", ())
        if not parameter["name"].endswith(("namespace", "group")) or "default" in parameter["schema"]
    )
    shared = [row for row, count in uses.items() if count >= _MIN_SHARED_USES]
    universal = set.intersection(*(set(_list_error_codes(operation)) for *_, operation in routes))
    common = universal | {
        "bad_value",
        "too_large",
        "too_slow",
        "unauthenticated",
        "token_expired",
        "forbidden",
    }

    yield "## Common parameters"
    yield _make_table(("Parameter", "Description"), shared)
    yield "## Common errors"
    yield f"The routes below omit these codes. Errors have the format {_link_schema('ProblemDetails')}."
    by_status = collections.defaultdict(list)
    for code in sorted(common):
        by_status[str(HTTP_STATUS_BY_CODE[code].value)].append(code)
    yield _make_table(("Status", "Codes"), ((s, _join_code(codes)) for s, codes in sorted(by_status.items())))

    sections: dict[str, list[str]] = {title: [] for title in _SECTIONS}
    for path, method, operation in routes:
        title = next(title for title, pattern in _SECTIONS.items() if re.fullmatch(pattern, path))
        sections[title] += _render_route(f"{method.upper()} {path}", operation, shared, common)
    for title, blocks in sections.items():
        yield f"## {title}"
        yield from blocks


def _render_route(
    route: str, operation: Json, shared: list[tuple[str, str]], common_errors: set[str]
) -> Iterator[str]:
    anchor = re.sub(r"\W+", "-", route.lower()).strip("-")
    label = re.sub(r"\S*}(?=/)", "…", route).translate(str.maketrans("", "", "{}"))
    yield f'### `{route}` {{ #{anchor} data-toc-label="{label}" }}'
    yield f"{operation['summary']}. {operation.get('description', '')}"

    parameters = operation.get("parameters", ())
    if rows := [row for row in map(_describe_parameter, parameters) if row not in shared]:
        yield _make_table(("Parameter", "Description"), rows)

    facts = []
    if names := [p["name"] for p in parameters if p["in"] == "query" and _describe_parameter(p) in shared]:
        facts.append(f"[Common parameters](#common-parameters): {_join_code(names)}")
    if body := operation.get("requestBody"):
        facts.append(f"**Body**{'' if body['required'] else ' (optional)'}: {_describe_content(body)}")
    for status, response in operation["responses"].items():
        if PROBLEM_CONTENT_TYPE not in response.get("content", {}):
            headers = f" Headers: {_join_code(response['headers'])}" if "headers" in response else ""
            facts.append(f"**{status}**: {_describe_content(response)}{headers}")
    codes = [code for code in _list_error_codes(operation) if code not in common_errors]
    if codes:
        facts.append(f"**Errors**: {', '.join(f'{HTTP_STATUS_BY_CODE[c].value} `{c}`' for c in codes)}")
    yield "<br>\n".join(facts)


def _list_error_codes(operation: Json) -> list[str]:
    return [
        code
        for response in operation["responses"].values()
        for code in response.get("content", {}).get(PROBLEM_CONTENT_TYPE, {}).get("examples", ())
    ]


def _describe_parameter(parameter: Json) -> tuple[str, str]:
    name = f"{{{parameter['name']}}}" if parameter["in"] == "path" else parameter["name"]
    return f"`{name}`", f"{parameter['description']} {_describe_values(parameter['schema'])}"


def _describe_content(message: Json) -> str:
    """Describe a request body or a response, with the type of its JSON content."""
    schema = message.get("content", {}).get("application/json", {}).get("schema")
    type_sentence = f" Type: {_describe_type(schema)}." if schema else ""
    return f"{message['description']}{type_sentence}"


def _render_schemas(document: Json) -> Iterator[str]:
    for name, schema in sorted(document["components"]["schemas"].items()):
        text, attributes = _split_docstring(schema.get("description", ""))
        yield f"## {name}"
        yield text
        rows = [
            (
                f"`{field}`" + ("&nbsp;\\*" if field in schema.get("required", ()) else ""),
                _describe_type(value),
                f"{attributes.get(field) or value.get('description', '')} {_describe_values(value)}".strip(),
            )
            for field, value in schema["properties"].items()
        ]
        if described := [row for row in rows if row[2]]:
            yield _make_table(("Field", "Type", "Description"), described)
        if plain := [f"{field} ({type_})" for field, type_, description in rows if not description]:
            yield f"{'Other fields' if described else 'Fields'}: {', '.join(plain)}"


def _split_docstring(docstring: str) -> tuple[str, dict[str, str]]:
    """Separate the text of a docstring from the descriptions in its ``Attributes`` section."""
    text, _, section = inspect.cleandoc(docstring).partition("Attributes:\n")
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE)
    return text, {name: about[0].upper() + about[1:] for name, about in entries}


def _describe_type(schema: Json) -> str:
    if "$ref" in schema:
        return _link_schema(schema["$ref"].rpartition("/")[2])
    if "allOf" in schema:
        return _describe_type(schema["allOf"][0])
    if "type" not in schema:
        values = [f"`{value}`" for value in schema.get("enum", ())]
        return " or ".join(values or map(_describe_type, schema.get("anyOf", ()))) or "any"
    if schema.get("items"):
        return f"array of {_describe_type(schema['items'])}"
    if isinstance(value_schema := schema.get("additionalProperties"), dict):
        return f"map of {_describe_type(value_schema)}"
    return str(schema["type"])


def _describe_values(schema: Json) -> str:
    """State the range of a value, and its default unless that is empty, zero or false."""
    sentences = []
    if "minimum" in schema and "maximum" in schema and schema["maximum"] < 2**31 - 1:
        sentences.append(f"Ranges from {schema['minimum']:.10g} to {schema['maximum']:.10g}.")
    if default := schema.get("default"):
        sentences.append(f"Defaults to `{default if isinstance(default, str) else json.dumps(default)}`.")
    return " ".join(sentences)


def _link_schema(name: str) -> str:
    return f"[{name}]({_SCHEMAS_PAGE}#{name.lower()})"


def _join_code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _make_table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [header, ("---",) * len(header), *rows]
    return "\n".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |" for line in lines)
