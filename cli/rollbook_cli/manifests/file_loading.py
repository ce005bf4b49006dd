"""Finds manifest files and reads their records.

With ``--prune``, a manifest that is overlooked gets its record deleted. Anything that cannot be read is
therefore an error, and is never skipped.
"""

import json
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import click
import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_cli.manifests.documents import Document, DocumentError, parse_json
from rollbook_cli.manifests.schema import (
    Configuration,
    GrayRelease,
    Record,
    ServicePolicy,
    get_namespace,
    record_id,
)
from rollbook_cli.manifests.validation import parse_manifest
from rollbook_cli.services.unknown_strategy_warning import describe_unknown_strategy
from rollbook_common.files.text_encoding import convert_to_utf8, decode_text
from rollbook_common.program.progress import track_progress
from rollbook_common.program.terminal_output import make_visible
lazy from rollbook_cli.manifests.yaml_documents import parse_yaml

STANDARD_INPUT: Final = "-"
SUFFIXES: Final = (".yaml", ".yml", ".json")

_MAX_CONTENT_FILE_BYTES: Final = 2 * (MAX_CONFIG_BYTES + 1)
"""The size of the largest configuration in UTF-16, with a byte order mark."""


class Manifests(NamedTuple):
    """The records in a set of files and their positions as ``FILE:LINE``, both keyed by record ID.

    Attributes:
        unplaced: The records that took the default namespace, because their manifests name none.
    """

    records: dict[str, Record]
    places: dict[str, str]
    unplaced: list[Record]


class ManifestError(click.ClickException):
    """An error that stays on one line, even if it quotes the contents of a file."""

    def __init__(self, message: str) -> None:
        super().__init__(make_visible(message))


def read_manifests(
    paths: Sequence[str], *, namespace: str, group: str, is_explicit: bool = False
) -> Manifests:
    """Read manifests from files and directories, and warn about strategy names that may be misspelled.

    ``namespace`` applies to manifests that do not specify one. If ``is_explicit`` is true, a manifest that
    specifies a different namespace is an error.
    """
    records: dict[str, Record] = {}
    places: dict[str, str] = {}
    unplaced: list[Record] = []
    for path, documents in _parse_files(_list_files(paths)).items():
        name = _describe_file(path)
        for document in documents:
            try:
                record = parse_manifest(document.value, namespace=namespace, group=group)
                if is_explicit:
                    _check_namespace_matches(record, namespace)
                if isinstance(record, Configuration | GrayRelease):
                    record = msgspec.structs.replace(record, text=_read_content(record, path.parent), file="")
            except Problem as problem:
                item = f" (in {document.path})" if document.path else ""
                line = document.find_line(problem.field)
                raise ManifestError(f"{name}:{line}: {problem.detail}{item}") from None
            identity, place = record_id(record), f"{name}:{document.find_line()}"
            if identity in records:
                raise ManifestError(f"{place}: {identity} is already defined at {places[identity]}")
            records[identity], places[identity] = record, place
            if hasattr(record, "namespace") and not document.value["spec"].get("namespace"):
                unplaced.append(record)
            balancing = record.balancing if isinstance(record, ServicePolicy) else None
            if balancing is not None and (warning := describe_unknown_strategy(balancing.strategy)):
                line = document.find_line("spec.balancing.strategy")
                click.echo(f"Warning: {name}:{line}: {warning}", err=True)
    if not records:
        raise click.ClickException(
            f"no manifests found in {', '.join(paths)} (supported file extensions: {', '.join(SUFFIXES)})"
        )
    return Manifests(records, places, unplaced)


def _check_namespace_matches(record: Record, namespace: str) -> None:
    named = get_namespace(record)
    if named not in {None, namespace}:
        raise Problem(
            "bad_value",
            f"spec.namespace is {named!r}, which does not match --namespace {namespace}. To use {namespace}, "
            "remove that field from the manifests. To use the namespaces that they name, omit --namespace",
            field="spec.namespace",
        )


def read_documents(path: Path) -> list[Document]:
    """Parse a file or standard input that can contain any Kubernetes manifests."""
    return _parse_text(_read_file(path), path)


def _list_files(paths: Sequence[str]) -> dict[str, Path]:
    """Return the files keyed by their real path, so that each is read once however it was named."""
    files: dict[str, Path] = {}
    for text in paths:
        if not text:
            raise click.UsageError("invalid -f '': must be a file, a directory, or '-' for standard input")
        if text != STANDARD_INPUT and not os.path.exists(text):  # noqa: PTH110  # never raises
            raise click.UsageError(f"-f {text}: no such file or directory")
        path = Path(text)
        for file in sorted(_walk(path)) if text != STANDARD_INPUT and path.is_dir() else [path]:
            files.setdefault(os.path.realpath(file), file)
    return files


def _walk(directory: Path) -> Iterator[Path]:
    def fail(error: OSError) -> NoReturn:
        raise ManifestError(f"{error.filename}: {error.strerror}")

    for parent, directories, names in os.walk(directory, onerror=fail):
        directories[:] = [name for name in directories if not name.startswith(".")]
        files = (Path(parent, name) for name in names if not name.startswith("."))
        for file in (file for file in files if file.suffix.lower() in SUFFIXES):
            # Skip pipes and sockets, but keep broken links so that reading them reports an error.
            if os.path.isfile(file) or not os.path.exists(file):  # noqa: PTH110, PTH113  # never raise
                yield file


def _parse_files(files: dict[str, Path]) -> dict[Path, list[Document]]:
    """Parse the files, except for those that a manifest names in ``spec.file``.

    Such a file can contain anything, including templates and other manifests. Errors are therefore held back
    until it is known which files are configuration content.
    """
    parsed: dict[str, list[Document]] = {}
    errors: dict[str, ManifestError] = {}
    for real, path in track_progress(files.items(), "Reading"):
        try:
            text = _read_file(path)
            # Most content files can be ruled out as manifests without the cost of parsing them.
            if "apiVersion" in text or str(path) == STANDARD_INPUT or not path.is_file():
                parsed[real] = _parse_text(text, path)
        except ManifestError as error:
            errors[real] = error
    references = {real: {*_find_references(found, files[real].parent)} for real, found in parsed.items()}
    referenced = set[str]().union(*references.values())
    content = {target for real, targets in references.items() if real not in referenced for target in targets}
    # Report these errors first, because a broken manifest makes its content files look like manifests too.
    for real, held_back in errors.items():
        if real not in content:
            raise held_back
    return {
        path: parsed[real] if real in parsed else _parse_text(_read_file(path), path)
        for real, path in files.items()
        if real not in content
    }


def _find_references(documents: list[Document], directory: Path) -> Iterator[str]:
    for document in documents:
        match document.value:
            case {"kind": "Configuration" | "GrayRelease", "spec": {"file": str(file)}} if file:
                try:
                    yield os.path.realpath(directory / file)
                except ValueError:
                    continue  # The invalid path is reported when the manifest is validated.


def _describe_file(path: Path) -> str:
    return "standard input" if str(path) == STANDARD_INPUT else str(path)


def _read_file(path: Path) -> str:
    try:
        data = sys.stdin.buffer.read() if str(path) == STANDARD_INPUT else path.read_bytes()
        return decode_text(data).replace("\r\n", "\n")
    except OSError as error:
        raise ManifestError(f"{_describe_file(path)}: {error.strerror}") from None
    except ValueError as error:
        raise ManifestError(f"{_describe_file(path)}: {error}") from None


def _parse_text(text: str, path: Path) -> list[Document]:
    try:
        documents = _parse_documents(text, is_json=path.suffix.lower() == ".json")
        return [item for document in documents for item in _unwrap_list(document)]
    except DocumentError as error:
        raise ManifestError(f"{_describe_file(path)}:{error.line}: {error.reason}") from None


def _parse_documents(text: str, *, is_json: bool) -> list[Document]:
    # Try JSON whatever the file's name, as for `export -o json | apply -f -`. PyYAML rejects or alters some
    # characters that JSON allows.
    try:
        return [parse_json(text)]
    except json.JSONDecodeError as error:
        if is_json:
            raise DocumentError(error.lineno, f"invalid JSON at column {error.colno}: {error.msg}") from None
    return parse_yaml(text)


def _unwrap_list(document: Document) -> list[Document]:
    """Return the manifests in a document. ``kubectl get -o yaml`` wraps multiple resources in a List."""
    value: Any = document.value
    if not isinstance(value, dict) or value.get("kind") != "List":
        return [] if value is None else [document]
    if "items" not in value or not isinstance(value["items"], list | None):
        raise DocumentError(document.find_line("items"), "invalid items: must be a list of manifests")
    return [Document(item, document.lines, f"items[{n}]") for n, item in enumerate(value["items"] or [])]


def _read_content(record: Configuration | GrayRelease, directory: Path) -> str:
    if bool(record.text) == bool(record.file):
        raise Problem("bad_value", "spec must set exactly one of text and file", field="spec")
    if record.text:
        check_config_content(record.text.encode(), "spec.text")
        return record.text
    if "\0" in record.file:
        raise bad_value("spec.file", record.file, "a path without null characters")
    try:
        with (directory / record.file).open("rb") as file:
            data = file.read(_MAX_CONTENT_FILE_BYTES + 1)
        if len(data) > _MAX_CONTENT_FILE_BYTES:
            reason = f"the file exceeds the limit of {MAX_CONFIG_BYTES} bytes"
        else:
            return check_config_content(convert_to_utf8(data), "spec.file").decode()
    except OSError as error:
        reason = f"{error.strerror} (spec.file must name a readable file, relative to the manifest)"
    except ValueError as error:
        reason = str(error)
    raise Problem("bad_value", f"{record.file}: {reason}", field="spec.file")
