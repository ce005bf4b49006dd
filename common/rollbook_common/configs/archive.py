"""Reads and writes archives of configurations in both Nacos export formats.

Each configuration is stored as ``GROUP/DATAID``. A separate file holds the metadata: ``.metadata.yml`` in the
current format, or ``.meta.yml`` in the legacy format, which records only application names.

Opening an archive accounts for every file and every metadata value: each one either becomes part of a
configuration or is listed as a loss, with a reason. The only exception is clutter that operating systems and
tools leave behind, and documentation, which is listed separately. Content is read on demand, one file at a
time, and nothing is extracted to disk.

The metadata module is imported on first use, because loading PyYAML would slow down every CLI command.
"""

import io
import unicodedata
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO, Final, NamedTuple, Protocol

from rollbook.errors import Problem
from rollbook.model.configs import CONFIG_TYPES, guess_config_type
from rollbook.model.identifiers import check_config_group, check_data_id
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.configs.archive_files import ArchiveLimits, SourceFile, normalize_name
from rollbook_common.configs.archive_layout import (
    METADATA_FILE,
    METADATA_FILES,
    OLD_METADATA_FILE,
    find_clutter,
    find_outer_folder,
    is_clutter,
    is_documentation,
    is_in_group_folder,
    is_project_documentation,
)
from rollbook_common.configs.sql_detection import SCRIPT_NAME, is_sql_dump
from rollbook_common.configs.zip_reader import iter_zip_files
from rollbook_common.files.text_encoding import convert_to_utf8
lazy from rollbook_common.configs.archive_metadata import (
    iter_metadata_text,
    parse_metadata,
    parse_old_metadata,
)

_BASE_METADATA_BYTES: Final = 16 * 1024 * 1024
_BASE_METADATA_ITEMS: Final = 20_000
"""Base limits on the metadata file. They are raised in proportion to the number of files."""
_METADATA_BYTES_PER_FILE: Final = 256 * 1024

_MAX_TAGS: Final = 16
"""Maximum number of splits in a list of tags. Publishing rejects a list this long anyway."""


class ArchivedConfig(NamedTuple):
    """The name and metadata of a configuration in an archive.

    Attributes:
        is_type_inferred: whether the type comes from the file extension rather than from the metadata. An
            inferred type never replaces the type of an existing configuration.
        namespace: the destination, if the source covers several namespaces.
        origin: the version that was exported, from `format_origin`. Exports from Nacos do not have it.
    """

    group: str
    data_id: str
    type: str = ""
    description: str = ""
    tags: tuple[str, ...] = ()
    app: str = ""
    use: str = ""
    effect: str = ""
    schema: str = ""
    encrypted_data_key: str = ""
    is_type_inferred: bool = False
    namespace: str = ""
    origin: str = ""

    @property
    def name(self) -> str:
        return f"{self.namespace}/" * bool(self.namespace) + f"{self.group}/{self.data_id}"

    @property
    def details(self) -> dict[str, Any]:
        """The metadata to publish along with the content, omitting empty fields."""
        details = {field: value for field in DETAIL_FIELDS if (value := getattr(self, field))}
        if self.is_type_inferred:
            del details["type"]
        return details

    def find_changed_details(self, present: object) -> list[str]:
        """Return the names of the metadata fields that differ from an existing configuration.

        Fields that ``present`` does not have are ignored.
        """
        return [name for name, value in self.details.items() if getattr(present, name, value) != value]

    def is_unchanged(self, md5: str, present: ExistingConfig) -> bool:
        """Return whether importing content with the hash ``md5`` would leave ``present`` as it is."""
        return md5 == present.md5 and not self.find_changed_details(present)

    def is_outdated(self, namespace: str, versions: Sequence[ExportedVersion]) -> bool:
        """Return whether the original configuration has been changed or deleted since the export.

        ``versions`` is the history of the destination, newest first. The result is false for a destination in
        another namespace or registry, because none of its versions has the same time of creation.
        """
        origins = [format_origin(namespace, each.created_at, each.version) for each in versions]
        is_same_config = self.origin.rpartition("/")[0] in {origin.rpartition("/")[0] for origin in origins}
        return is_same_config and self.origin != origins[0]


class ExistingConfig(Protocol):
    @property
    def md5(self) -> str: ...


class ExportedVersion(Protocol):
    @property
    def created_at(self) -> float: ...
    @property
    def version(self) -> int: ...


def format_origin(namespace: str, created_at: float, version: int | str) -> str:
    return f"{namespace}/{created_at:.6f}/{version}"


_METADATA_NAMES: Final = {
    "app": "appName",
    "tags": "configTags",
    "data_id": "dataId",
    "description": "desc",
    "effect": "effect",
    "encrypted_data_key": "encryptedDataKey",
    "origin": "exportedFrom",
    "group": "group",
    "schema": "schema",
    "type": "type",
    "use": "use",
}
"""Maps attributes to metadata keys.

Nacos does not define ``effect``, ``encryptedDataKey``, ``exportedFrom``, ``schema`` or ``use``, and ignores
them on import.
"""

DETAIL_FIELDS: Final = tuple(
    field for field in _METADATA_NAMES if field not in {"group", "data_id", "origin"}
)
_REQUIRED_METADATA: Final = frozenset({"app", "data_id", "group", "type"})


class Loss(NamedTuple):
    """A file, or a part of the metadata, that cannot be imported."""

    name: str
    reason: str


class ConfigArchive:
    """An archive of configurations, opened for reading.

    Args:
        source: the content of a zip file, or the files of an archive.
        group: the group for the files of an archive that has no folders. Without a group, those files are
            reported in ``losses``.
        has_loose_files: whether top-level files belong to ``group`` even if the archive also has folders.
        is_project: whether the files can come from a project's repository. If so, documents and SQL dumps are
            imported only if the metadata lists them or they are in a group's folder.

    Attributes:
        configs: the configurations, in the order of the metadata and then of the archive.
        losses: the files and metadata values that cannot be imported.
        documents: the files that are skipped on purpose, such as a README.
        notes: assumptions that the user should check.

    Raises:
        Problem: 400 ``bad_value`` if the zip file or its metadata is unreadable; 413 ``too_large`` if it
            exceeds a limit. If the metadata is invalid, the problem's ``subject`` is the name of that file.
    """

    def __init__(
        self,
        source: bytes | Iterable[SourceFile],
        *,
        limits: ArchiveLimits = ArchiveLimits(),  # noqa: B008  # immutable
        group: str = "",
        has_loose_files: bool = False,
        is_project: bool = False,
    ) -> None:
        self._limits = limits
        self.losses: list[Loss] = []
        self.documents: list[Loss] = []
        self.notes: set[str] = set()

        listed = self._list_files(
            iter_zip_files(io.BytesIO(source), limits) if isinstance(source, bytes) else source
        )
        folder = find_outer_folder(listed, has_loose_files=has_loose_files)
        files = self._index_files(listed, folder)
        clutter = find_clutter(files)
        is_flat = not any("/" in name for name in files if name not in clutter)
        self._group = group if is_flat or (has_loose_files and not folder) else ""
        metadata, old_metadata = files.pop(METADATA_FILE, None), files.pop(OLD_METADATA_FILE, None)
        self._file_count = len(files)
        # The legacy metadata identifies an export, although it does not list every configuration.
        self._is_project, self._given_group = is_project and old_metadata is None, group
        found: _Found = {}
        if metadata is not None:
            missing = self._add_listed_files(found, files, metadata)
            unlisted = (name for name in files if name not in clutter and not is_documentation(name))
            _check_not_garbled(metadata, missing, unlisted)
        # Also import files that someone added to the archive by hand without updating the metadata.
        for name, file in files.items():
            if name not in clutter:
                self._add_unlisted_file(found, name, file, has_metadata=metadata is not None)
        if old_metadata is not None:
            self._add_old_metadata(found, old_metadata)
        self._files = dict(found.values())
        self.configs = list(self._files)

    def get_size(self, config: ArchivedConfig) -> int:
        return self._files[config].size

    def read_content(self, config: ArchivedConfig) -> bytes:
        """Return the raw content of a configuration.

        Raises:
            Problem: 400 ``bad_value`` if the file is corrupt or encrypted; 413 ``too_large`` if it exceeds
                the size limit.
        """
        return self._read_file(self._files[config])

    def read_text(self, config: ArchivedConfig) -> bytes:
        """Like `read_content`, but convert the content to UTF-8, or raise `ValueError` if that fails."""
        return convert_to_utf8(self.read_content(config), is_exported=not config.is_type_inferred)

    def _read_file(self, file: SourceFile) -> bytes:
        if file.size > MAX_CONFIG_BYTES:
            raise Problem(
                "too_large",
                f"{file.name} is {file.size} bytes, which exceeds the limit of {MAX_CONFIG_BYTES} bytes",
                field="file",
                accepted=f"at most {MAX_CONFIG_BYTES} bytes",
            )
        return file.read()

    def _lose(self, name: str, reason: str) -> None:
        self.losses.append(Loss(name, reason))

    # --- files -----------------------------------------------------------------------------------------

    def _list_files(self, source: Iterable[SourceFile]) -> list[SourceFile]:
        files, count, size = [], 0, 0
        uncounted = set(METADATA_FILES)
        for file in source:
            files.append(file)
            if file.note:
                self.notes.add(file.note)
            if (base_name := file.name.rpartition("/")[2]) in uncounted:
                uncounted.remove(base_name)
            else:
                count, size = count + (not is_clutter(file.name)), size + file.size
            if count > self._limits.files:
                break
        self._limits.check(files=count, unpacked_bytes=size)
        return files

    def _index_files(self, files: Iterable[SourceFile], folder: str) -> dict[str, SourceFile]:
        """Return the files by name, relative to the folder that contains the groups."""
        by_name: dict[str, SourceFile] = {}
        for file in files:
            name, parent = file.name.removeprefix(folder), file.name[: file.name.rfind("/") + 1]
            if (
                parent != folder
                and folder.startswith(parent)
                and not (is_clutter(name) or is_documentation(name))
            ):
                self._lose(name, f"it is outside the folder {folder}, which contains the export")
            else:
                by_name[name] = self._merge(by_name[name], file) if name in by_name else file
        return by_name

    def _merge(self, first: SourceFile, second: SourceFile) -> SourceFile:
        """Combine two files that have the same name. If they differ, neither is imported."""
        try:
            is_same = first.size == second.size and not (first.fault or second.fault)
            if is_same and self._read_file(first) == self._read_file(second):
                return first
        except Problem:
            pass
        return first._replace(fault="several files with different content have this name; keep only one")

    def _add(self, found: _Found, config: ArchivedConfig, file: SourceFile) -> None:
        key = config.group, config.data_id
        if key in found:
            config, first = found.pop(key)
            file = self._merge(first, file)
        try:
            check_config_group(config.group)
            check_data_id(config.data_id, "data ID")
        except Problem as problem:
            file = file._replace(fault=problem.detail)
        if file.fault:
            self._lose(file.name, file.fault)
        else:
            found[key] = config, file

    def _add_unlisted_file(self, found: _Found, name: str, file: SourceFile, *, has_metadata: bool) -> None:
        parts = [_compose(part) for part in name.split("/", 2)]
        if len(parts) == 1 and self._group:
            parts.insert(0, self._group)
        if is_documentation(name) or (self._is_project and is_project_documentation(name, self._given_group)):
            self.documents.append(Loss(file.name, "it looks like documentation"))
        elif file.fault:
            self._lose(file.name, file.fault)
        elif self._is_project and self._is_sql_dump(name, file):
            self._lose(
                file.name,
                "it is a SQL dump. If it contains a Nacos database, pass the file itself to `rollbook config "
                "import`, after extracting it if it is in a zip file",
            )
        elif file.is_hidden:
            self._lose(file.name, f"hidden files are imported only if {METADATA_FILE} lists them")
        elif len(parts) == 1:
            self._lose(file.name, "it is not in a group; move it to a folder that is named after its group")
        elif len(parts) > 2:  # noqa: PLR2004  # a group and a data ID
            self._lose(file.name, "it is in a nested folder; the path must have the form GROUP/DATAID")
        else:
            config = ArchivedConfig(parts[0], parts[1], guess_config_type(parts[1]), is_type_inferred=True)
            self._add(found, config, file)
            if has_metadata:
                self.notes.add(f"files that {METADATA_FILE} does not list are imported without metadata")

    def _is_sql_dump(self, name: str, file: SourceFile) -> bool:
        if not SCRIPT_NAME.search(name) or is_in_group_folder(name, self._given_group):
            return False
        try:
            return file.size > MAX_CONFIG_BYTES or is_sql_dump(file.read())
        except Problem:
            return False  # The error is reported when the content is read for the import.

    # --- metadata --------------------------------------------------------------------------------------

    def _parse_metadata[T](self, file: SourceFile, parse: Callable[[bytes, int], T]) -> T:
        if file.fault:
            raise _make_metadata_problem(file, file.fault)
        self._limits.check(metadata_bytes=file.size)
        ArchiveLimits(
            metadata_bytes=max(_BASE_METADATA_BYTES, self._file_count * _METADATA_BYTES_PER_FILE),
            advice="shorten it, or remove it to import without metadata",
        ).check(metadata_bytes=file.size)
        try:
            return parse(file.read(), max(_BASE_METADATA_ITEMS, self._file_count))
        except ValueError as error:
            raise _make_metadata_problem(file, str(error)) from None

    def _add_listed_files(
        self, found: _Found, files: dict[str, SourceFile], metadata: SourceFile
    ) -> list[str]:
        """Move the files that the metadata lists from ``files`` to ``found``. Return the missing names."""
        missing = []
        # macOS decomposes accented letters in file names, so the spelling in the metadata takes precedence.
        spellings = {normalize_name(name): name for name in files if not name.isascii()}
        for number, item in enumerate(self._parse_metadata(metadata, parse_metadata), 1):
            if not (item.get("group") and item.get("dataId")):
                raise _make_metadata_problem(metadata, f"item {number} must have both a group and a dataId")
            config = self._parse_item(item)
            names = [config.name, config.data_id]
            names += [spellings.get(normalize_name(name), name) for name in names]
            listed = found.get((config.group, config.data_id))
            if listed is not None:
                if listed[0] != config:
                    reason = f"it lists {config.name} more than once, with different values"
                    raise _make_metadata_problem(metadata, reason)
            elif name := next((name for name in names if name in files), None):
                self._add(found, config, files.pop(name))
            else:
                self._lose(config.name, f"{METADATA_FILE} lists it, but the file is missing")
                missing.append(config.name)
        return missing

    def _parse_item(self, item: dict[str, str]) -> ArchivedConfig:
        known: dict[str, Any] = {field: item.pop(key, "") for field, key in _METADATA_NAMES.items()}
        name = f"{known['group']}/{known['data_id']}"
        if unknown := ", ".join(key for key, value in item.items() if value):
            self._lose(name, f"{METADATA_FILE} has the unknown key {unknown}, whose value is not imported")
        type_, tags = known.pop("type").strip().lower(), known.pop("tags").split(",", _MAX_TAGS)
        type_ = {"yml": "yaml", "htm": "html"}.get(type_, type_)
        is_known = type_ in CONFIG_TYPES
        if type_ and not is_known:
            self._lose(name, f"its type {type_[:32]!r} is not imported; use one of {', '.join(CONFIG_TYPES)}")
        return ArchivedConfig(
            **known,
            type=type_ if is_known else guess_config_type(known["data_id"]),
            tags=tuple(tag.strip() for tag in tags if tag.strip()),
            is_type_inferred=not is_known,
        )

    def _add_old_metadata(self, found: _Found, metadata: SourceFile) -> None:
        apps = self._parse_metadata(metadata, parse_old_metadata)
        unused = dict.fromkeys(apps)
        for name, (config, file) in found.items():
            key = _format_old_key(config)
            if key in apps and config.app in {"", apps[key]}:
                found[name] = config._replace(app=apps[key]), file
                unused.pop(key, None)
        # The legacy metadata does not list every configuration, so an unlisted file is normal. Treat its name
        # as possibly garbled only if the encoding had to be guessed.
        guessed = (c.name for c, file in found.values() if file.note and _format_old_key(c) not in apps)
        _check_not_garbled(metadata, unused, guessed)
        for key in unused:
            self._lose(key, f"this application name in {OLD_METADATA_FILE} matches no imported file")


type _Found = dict[tuple[str, str], tuple[ArchivedConfig, SourceFile]]


def _make_metadata_problem(file: SourceFile, reason: str) -> Problem:
    # Importing without the metadata is not an option, because encrypted content is useless without its key.
    detail = f"cannot read {file.name}: {reason}. Correct the file, or remove it to import without metadata"
    return Problem("bad_value", detail, field="file", subject=file.name)


def _check_not_garbled(metadata: SourceFile, missing: Iterable[str], unlisted: Iterable[str]) -> None:
    """Reject an export whose file names appear to have been decoded with the wrong encoding.

    The sign is that the metadata lists a non-ASCII name that is missing from the archive, while the archive
    contains a non-ASCII name that the metadata does not list.
    """
    expected = next((name for name in missing if not name.isascii()), None)
    actual = next((name for name in unlisted if not name.isascii()), None)
    if expected and actual:
        raise Problem(
            "bad_value",
            f"the file names do not match {metadata.name}: {expected!r} is listed but missing, and "
            f"{actual!r} is not listed. The names were probably garbled by a wrong encoding. Import the "
            "original export, create the archive again with UTF-8 names, or correct the metadata if you "
            "renamed a file",
            field="file",
        )


def _compose(name: str) -> str:
    """Recompose a name that macOS has decomposed.

    Other names are returned unchanged, because NFC normalization also substitutes some letters.
    """
    is_decomposed = unicodedata.is_normalized("NFD", name) or any(map(unicodedata.combining, name))
    return normalize_name(name) if is_decomposed else name


# --- writing ---------------------------------------------------------------------------------------------


class ArchiveWriter:
    """Writes configurations to a zip file, one at a time. Use it as a context manager.

    ``output`` does not have to be seekable. The same input always produces the same bytes. Tools such as
    ``unzip`` display the ``comment``.
    """

    def __init__(self, output: BinaryIO, *, old_format: bool = False, comment: str = "") -> None:
        self._zip = zipfile.ZipFile(output, "w")
        self._zip.comment = comment.encode()
        self._old_format = old_format
        self._configs: list[ArchivedConfig] = []

    def __enter__(self) -> ArchiveWriter:  # noqa: PYI034
        return self

    def add(self, config: ArchivedConfig, content: bytes) -> None:
        self._zip.writestr(_make_entry(config.name), content)
        self._configs.append(config)

    def _write_metadata(self) -> None:
        if not self._old_format:
            with self._zip.open(_make_entry(METADATA_FILE), "w") as file:
                file.writelines(iter_metadata_file(self._configs))
        elif configs := [config for config in self._configs if config.app]:
            # The legacy format cannot escape a line break.
            lines = (f"{_format_old_key(c)}={' '.join(c.app.splitlines())}\r\n" for c in configs)
            self._zip.writestr(_make_entry(OLD_METADATA_FILE), "".join(lines))

    def __exit__(self, error_type: object, *_: object) -> None:
        with self._zip:
            if error_type is None:
                self._write_metadata()
            else:
                self._zip.infolist().clear()  # An incomplete archive must not get a usable directory.


def _make_entry(name: str) -> zipfile.ZipInfo:
    entry = zipfile.ZipInfo(name)
    # Nacos reads archives with Java's ZipInputStream, which rejects streamed entries that are not deflated.
    entry.compress_type = zipfile.ZIP_DEFLATED
    entry.create_system, entry.external_attr = 3, 0o100644 << 16  # a regular Unix file
    return entry


def iter_metadata_file(configs: Iterable[ArchivedConfig]) -> Iterator[bytes]:
    return (part.encode() for part in iter_metadata_text(map(_describe_config, configs)))


def _describe_config(config: ArchivedConfig) -> dict[str, str]:
    values = config._asdict() | {"tags": ",".join(config.tags)}
    return {
        name: values[field]
        for field, name in _METADATA_NAMES.items()
        if values[field] or field in _REQUIRED_METADATA
    }


def _format_old_key(config: ArchivedConfig) -> str:
    # The legacy format replaces the last dot of the data ID with "~", because dots separate the key's parts.
    return f"{config.group}.{'~'.join(config.data_id.rsplit('.', 1))}.app"
