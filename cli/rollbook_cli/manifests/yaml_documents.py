"""Parses YAML manifests.

Manifests are often written by hand, so errors explain common mistakes such as tabs and non-breaking spaces.
An export can also be hundreds of megabytes long, so the much faster libyaml is used where it is available.
"""

import contextlib
import re
from typing import Any, Final

import yaml

from rollbook.parsers.findings import ContentError
from rollbook.parsers.yaml_events import LONG_GAP
from rollbook_cli.manifests.documents import Document, DocumentError, join_field, make_duplicate_error
from rollbook_common.files.yaml_loader import LimitedLoader

_NON_BREAKING_SPACE: Final = re.compile(r"[ -]*\xa0|[^:]*:\xa0")
"""Matches a non-breaking space in the indentation or after a key, where YAML requires a regular space."""


def parse_yaml(text: str) -> list[Document]:
    """Parse all the documents in a YAML file.

    Raises:
        DocumentError: the text is not valid YAML, has a duplicate key, or exceeds a limit.
    """
    # libyaml is slow on long runs of whitespace. An export may contain them, so parse such files in Python.
    if yaml.__with_libyaml__ and not LONG_GAP.search(text):
        # If libyaml fails, retry with the Python parser so that errors are the same on every installation.
        with contextlib.suppress(yaml.YAMLError, ValueError):
            return _load_documents(yaml.CSafeLoader(text), text)
    parser = None
    try:
        parser = yaml.SafeLoader(text)
        return _load_documents(parser, text)
    except yaml.reader.ReaderError as error:
        raise DocumentError(
            text.count("\n", 0, error.position) + 1,
            f"invalid YAML: found the unprintable character U+{error.character:04X}; remove it, or write it "
            f'as an escape sequence in double quotes, as in "\\u{error.character:04X}"',
        ) from None
    except yaml.MarkedYAMLError as error:
        raise _explain_error(error, text) from None
    except OverflowError, ValueError:
        raise DocumentError(
            parser.line + 1 if parser is not None else 1,
            "invalid YAML: an escape sequence or version number is out of range",
        ) from None


def _load_documents(parser: Any, text: str) -> list[Document]:
    documents = []
    try:
        loader = LimitedLoader(parser, text)
        while loader.check_node():
            node = loader.get_node()
            lines: dict[str, int] = {}
            _collect_lines(node, "", lines, set())
            documents.append(Document(loader.construct_document(node), lines))
    except ContentError as error:
        raise DocumentError(error.finding.line, f"invalid YAML: {error.finding.message}") from None
    return documents


def _collect_lines(node: Any, path: str, lines: dict[str, int], visited: set[int]) -> None:
    if id(node) in visited:
        return  # This is an alias, so errors are reported at the key that refers to it.
    visited.add(id(node))
    lines.setdefault(path, node.start_mark.line + 1)
    if node.id == "sequence":
        for n, item in enumerate(node.value):
            _collect_lines(item, f"{path}[{n}]", lines, visited)
    if node.id == "mapping":
        key_lines: dict[str, int] = {}
        for key, value in node.value:
            line = key.start_mark.line + 1
            if key.id != "scalar":
                raise DocumentError(
                    line, "invalid YAML: a key must be a string; put values such as {{ name }} in quotes"
                )
            field = join_field(path, key.value)
            if key.value in key_lines:
                raise make_duplicate_error(field, line=line, first_line=key_lines[key.value])
            lines[field] = key_lines[key.value] = line
            _collect_lines(value, field, lines, visited)


def _explain_error(error: yaml.MarkedYAMLError, text: str) -> DocumentError:
    mark = error.problem_mark or error.context_mark
    number = mark.line + 1 if mark is not None else 1
    lines = text.split("\n", number)[:number]
    line = lines[-1]
    if "\t" in line[: len(line) - len(line.lstrip())] or "'\\t'" in str(error.problem):
        return DocumentError(number, "invalid YAML: found a tab character; indent with spaces instead")
    if found := [n for n, each in enumerate(lines, 1) if _NON_BREAKING_SPACE.match(each)]:
        return DocumentError(
            found[-1],
            "invalid YAML: found a non-breaking space, possibly copied from a web page; replace it with a "
            "regular space",
        )
    return DocumentError(number, f"invalid YAML: {error.problem}")
