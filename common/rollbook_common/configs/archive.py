"""Reads and writes archives of configurations in both Nacos export formats.

Each configuration is stored as ``GROUP/DATAID``. A separate file holds the metadata: ``.metadata.yml`` in the
current format, or ``.meta.yml`` in the legacy format, which records only application names.

Opening an archive accounts for every file and every metadata value: each one either becomes part of a
configuration or is listed as a loss, with a reason. The only exception is clutter that operating systems and
tools leave behind. Content is read on demand, one file at a time, and nothing is extracted to disk.
"""

from __future__ import annotations

import io
import itertools
import re
import sys
import unicodedata
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple, NoReturn, Protocol

from rollbook.errors import Problem
from rollbook.model.configs import CONFIG_TYPES, guess_config_type
from rollbook.model.identifiers import check_config_group, check_data_id
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.configs.archive_metadata import (
    MAX_VALUE_LENGTH,
    iter_lines,
    iter_metadata,
    iter_metadata_text,
)
from rollbook_common.configs.zip_reader import ZipReader
from rollbook_common.configs.zip_writer import ZipWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

METADATA_FILE: Final = ".metadata.yml"
_OLD_METADATA_FILE: Final = ".meta.yml"
METADATA_FILES: Final = frozenset({METADATA_FILE, _OLD_METADATA_FILE})

_MAX_METADATA_BYTES: Final = 16 * 1024 * 1024
_MAX_METADATA_LINES: Final = 400_000
_MAX_TAGS: Final = 16
"""More tags than any configuration can have. The rest stay in one string, and publishing rejects them all."""

_ENTRIES_PER_FILE: Final = 4
"""Folders have entries of their own, and macOS adds a second entry for each file and folder."""
_INDEX_BYTES_PER_ITEM: Final = 450
"""The approximate memory needed to track a file or a loss, apart from its strings."""

_CLUTTER: Final = re.compile(
    r"(?:^|/)(?:(?:__MACOSX|\.git|\.hg|\.svn|\.idea|\.vscode)/"
    r"|(?:\.DS_Store|Thumbs\.db|desktop\.ini|\.git(?:ignore|attributes|keep)?|\.[^/]+\.sw[op])$)",
    re.IGNORECASE,
)
_MACOS_ATTRIBUTES: Final = re.compile(r"__MACOSX/.*/")


class ArchivedConfig(NamedTuple):
    """The name and metadata of a configuration in an archive.

    Attributes:
        is_type_inferred: whether the type comes from the file extension rather than from the metadata. An
            inferred type never replaces the type of an existing configuration.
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

    @property
    def name(self) -> str:
        return f"{self.group}/{self.data_id}"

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


_METADATA_NAMES: Final = {
    "app": "appName",
    "tags": "configTags",
    "data_id": "dataId",
    "description": "desc",
    "effect": "effect",
    "encrypted_data_key": "encryptedDataKey",
    "group": "group",
    "schema": "schema",
    "type": "type",
    "use": "use",
}
"""Maps attributes to metadata keys.

Nacos does not define ``effect``, ``encryptedDataKey``, ``schema`` or ``use``, and ignores them on import.
"""

DETAIL_FIELDS: Final = tuple(field for field in _METADATA_NAMES if field not in {"group", "data_id"})
_REQUIRED_METADATA: Final = frozenset({"app", "data_id", "group", "type"})


class Loss(NamedTuple):
    """A file, or a part of the metadata, that cannot be imported."""

    name: str
    reason: str


class ArchiveLimits(NamedTuple):
    """The size of the largest archive that a reader accepts.

    Attributes:
        files: the maximum number of files, excluding metadata, folders and clutter.
        unpacked_bytes: the maximum total size of those files.
        index_bytes: the maximum memory for names and metadata, which are held while the archive is open.
        advice: what to do with an archive that exceeds a limit.
        spare_bytes: additional memory for names and metadata. The list of losses cannot use it, because it
            is copied into a report.
    """

    files: int = 1_000_000
    unpacked_bytes: int = sys.maxsize
    index_bytes: int = sys.maxsize
    advice: str = "split it into smaller archives"
    spare_bytes: int = 0

    def make_problem(self, excess: str) -> Problem:
        return Problem("too_large", f"{excess}; {self.advice}", field="file")


class SourceFile(NamedTuple):
    """A file in a zip file or directory.

    Attributes:
        position: identifies the file within its source.
        fault: the reason why the file cannot be imported, if the source already knows one.
        is_hidden: whether the file is imported only if the metadata lists it.
    """

    name: str
    size: int
    position: int
    fault: str = ""
    is_hidden: bool = False


class FileSource(Protocol):
    """The files of an archive."""

    def iter_files(self, limits: ArchiveLimits, notes: set[str]) -> Iterator[SourceFile]:
        """Yield every file, and add anything else that the user should know to ``notes``."""

    def read_chunks(self, position: int, name: str) -> Iterator[bytes]:
        """Yield a file's content, or raise a `Problem` that names the file."""


class ZipSource(ZipReader):
    def iter_files(self, limits: ArchiveLimits, notes: set[str]) -> Iterator[SourceFile]:
        max_entries = _ENTRIES_PER_FILE * (limits.files + len(METADATA_FILES))
        too_many = limits.make_problem(f"the archive exceeds the limit of {limits.files} files")
        if self.declared_count > max_entries:
            raise too_many
        for count, entry in enumerate(self.iter_entries(), 1):
            if count > max_entries:
                raise too_many
            # Some Windows tools use backslashes in paths.
            name = entry.name.replace("\\", "/").removeprefix("./")
            if (entry.size == 0 and name[-1:] in {"/", ""}) or _MACOS_ATTRIBUTES.match(name):
                continue
            if entry.guessed_encoding:
                notes.add(f"file names that are not in UTF-8 were read as {entry.guessed_encoding}")
            fault = "it is a symbolic link; add the file that it points to instead" if entry.is_link else ""
            yield SourceFile(name, entry.size, entry.position, fault)


class ConfigArchive:
    """An archive of configurations, opened for reading.

    Args:
        source: the content of a zip file, or another source of files.
        group: the group for the files of an archive that has no folders. If it is empty, they are losses.
        has_loose_files: whether top-level files belong to ``group`` even if the archive also has folders.

    Attributes:
        configs: the configurations, in the order of the metadata and then of the archive.
        losses: the files and metadata values that cannot be imported.
        notes: assumptions that the user should check.

    Raises:
        Problem: 400 ``bad_value`` if the zip file or its metadata is unreadable; 413 ``too_large`` if it
            exceeds a limit.
    """

    def __init__(
        self,
        source: bytes | FileSource,
        *,
        limits: ArchiveLimits = ArchiveLimits(),  # noqa: B008  # immutable
        group: str = "",
        has_loose_files: bool = False,
    ) -> None:
        self._source = ZipSource(io.BytesIO(source)) if isinstance(source, bytes) else source
        self._limits = limits
        self._index_bytes = self._loss_bytes = 0
        self.losses: list[Loss] = []
        self.notes: set[str] = set()

        files = self._list_files()
        clutter = find_clutter(files)
        is_flat = not any("/" in name for name in files if name not in clutter)
        self._group = group if is_flat or has_loose_files else ""
        metadata, old_metadata = files.pop(METADATA_FILE, None), files.pop(_OLD_METADATA_FILE, None)
        self._file_count = len(files)
        found: _Found = {}
        if metadata is not None:
            self._add_listed_files(found, files, metadata)
        # Also import files that someone added to the archive by hand without updating the metadata.
        for name in list(files):
            file = files.pop(name)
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

    def _read_file(self, file: SourceFile) -> bytes:
        if file.size > MAX_CONFIG_BYTES:
            raise Problem(
                "too_large",
                f"{file.name} is {file.size} bytes, which exceeds the limit of {MAX_CONFIG_BYTES} bytes",
                field="file",
                accepted=f"at most {MAX_CONFIG_BYTES} bytes",
            )
        return b"".join(self._source.read_chunks(file.position, file.name))

    def _reserve(self, *texts: str, overhead: int = 0) -> None:
        """Account for memory that the archive holds until it is closed."""
        self._index_bytes += overhead + sum(sys.getsizeof(text) for text in texts if text)
        self._check_memory(self._index_bytes, self._limits.index_bytes + self._limits.spare_bytes)

    def _check_memory(self, used: int, limit: int) -> None:
        if used > limit:
            raise self._limits.make_problem(
                f"the file names and metadata exceed the limit of {limit} bytes of memory"
            )

    def _lose(self, name: str, reason: str) -> None:
        before = self._index_bytes
        self._reserve(name, reason, overhead=_INDEX_BYTES_PER_ITEM)
        self._loss_bytes += self._index_bytes - before
        self._check_memory(self._loss_bytes, self._limits.index_bytes)
        self.losses.append(Loss(name, reason))

    # --- files -----------------------------------------------------------------------------------------

    def _list_files(self) -> dict[str, SourceFile]:
        """Return the files by name, relative to the folder that contains the groups."""
        files, count, size = [], 0, 0
        uncounted = set(METADATA_FILES)
        for file in self._source.iter_files(self._limits, self.notes):
            self._reserve(file.name, file.name, overhead=_INDEX_BYTES_PER_ITEM)
            files.append(file)
            if (base_name := file.name.rpartition("/")[2]) in uncounted:
                uncounted.remove(base_name)
            else:
                count, size = count + (not is_clutter(file.name)), size + file.size
            if count > self._limits.files:
                raise self._limits.make_problem(
                    f"the archive exceeds the limit of {self._limits.files} files"
                )
        if size > self._limits.unpacked_bytes:
            raise self._limits.make_problem(
                f"the archive expands to {size} bytes, which exceeds the limit of "
                f"{self._limits.unpacked_bytes} bytes"
            )
        folder = _find_outer_folder([file.name for file in files])
        by_name: dict[str, SourceFile] = {}
        for file in files:
            name = file.name.removeprefix(folder)
            if folder and "/" not in file.name and not is_clutter(name):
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
            # Bypass the caches, which would keep the names in memory after the import.
            check_config_group.__wrapped__(config.group)
            check_data_id.__wrapped__(config.data_id, "data ID")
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
        if file.fault:
            self._lose(file.name, file.fault)
        elif file.is_hidden:
            self._lose(file.name, f"hidden files are imported only if {METADATA_FILE} lists them")
        elif len(parts) == 1:
            self._lose(file.name, "it is not in a folder; move it to a folder that is named after its group")
        elif len(parts) > 2:  # noqa: PLR2004  # a group and a data ID
            self._lose(file.name, "it is in a nested folder; the path must have the form GROUP/DATAID")
        else:
            config = ArchivedConfig(parts[0], parts[1], guess_config_type(parts[1]), is_type_inferred=True)
            self._add(found, config, file)
            if has_metadata:
                self.notes.add(f"files that {METADATA_FILE} does not list are imported without metadata")

    # --- metadata --------------------------------------------------------------------------------------

    def _read_lines(self, file: SourceFile) -> Iterator[str]:
        reject = _make_rejection(file.name)
        if file.fault:
            reject(file.fault)
        # The allowance grows with the number of files, so a small archive can never take long to parse.
        allowance = max(_MAX_METADATA_BYTES, self._file_count * MAX_VALUE_LENGTH)
        max_bytes = min(allowance, max(_MAX_METADATA_BYTES, self._limits.index_bytes))
        max_lines = _MAX_METADATA_LINES * max_bytes // _MAX_METADATA_BYTES
        limits = self._limits
        if max_bytes == allowance:
            limits = limits._replace(advice="shorten it, or remove it to import without metadata")
        if file.size > max_bytes:
            raise limits.make_problem(
                f"{file.name} is {file.size} bytes, which exceeds the limit of {max_bytes} bytes"
            )
        chunks = self._source.read_chunks(file.position, file.name)
        for number, line in enumerate(iter_lines(chunks, reject), 1):
            if number > max_lines:
                raise limits.make_problem(f"{file.name} exceeds the limit of {max_lines} lines")
            yield line

    def _add_listed_files(self, found: _Found, files: dict[str, SourceFile], metadata: SourceFile) -> None:
        """Move the files that the metadata lists from ``files`` to ``found``."""
        # macOS decomposes accented letters in file names, so the spelling in the metadata takes precedence.
        spellings = {unicodedata.normalize("NFC", name): name for name in files if not name.isascii()}
        reject = _make_rejection(metadata.name)
        for number, item in enumerate(iter_metadata(self._read_lines(metadata), reject), 1):
            if not (item.get("group") and item.get("dataId")):
                reject(f"item {number} must have both a group and a dataId")
            config = self._parse_item(item)
            names = [config.name, config.data_id]
            names += [spellings.get(unicodedata.normalize("NFC", name), name) for name in names]
            listed = found.get((config.group, config.data_id))
            if listed is not None:
                if listed[0] != config:
                    reject(f"it lists {config.name} more than once, with different values")
            elif name := next((name for name in names if name in files), None):
                self._add(found, config, files.pop(name))
            else:
                self._lose(config.name, f"{METADATA_FILE} lists it, but the file is missing")

    def _parse_item(self, item: dict[str, str]) -> ArchivedConfig:
        known: dict[str, Any] = {field: item.pop(key, "") for field, key in _METADATA_NAMES.items()}
        name = f"{known['group']}/{known['data_id']}"
        for key, value in item.items():
            if value:
                self._lose(name, f"{METADATA_FILE} has the unknown key {key}, whose value is not imported")
        type_, tags = known.pop("type").strip().lower(), known.pop("tags").split(",", _MAX_TAGS)
        type_ = {"yml": "yaml", "htm": "html"}.get(type_, type_)
        is_known = type_ in CONFIG_TYPES
        if type_ and not is_known:
            self._lose(name, f"its type {type_[:32]!r} is not imported; use one of {', '.join(CONFIG_TYPES)}")
        config = ArchivedConfig(
            **known,
            type=sys.intern(type_) if is_known else guess_config_type(known["data_id"]),
            tags=tuple(tag.strip() for tag in tags if tag.strip()),
            is_type_inferred=not is_known,
        )
        self._reserve(*config.tags, *(known.get(field, "") for field in DETAIL_FIELDS))
        return config

    def _add_old_metadata(self, found: _Found, metadata: SourceFile) -> None:
        apps: dict[str, str] = {}
        reject = _make_rejection(metadata.name)
        for number, line in enumerate(self._read_lines(metadata), 1):
            key, equals, app = (part.strip() for part in line.partition("="))
            if (not key and not equals) or key.startswith("#"):
                continue
            if not (equals and key.endswith(".app")):
                reject(f"line {number} does not have the form GROUP.DATAID.app=NAME")
            self._reserve(key, app, overhead=100)
            if apps.setdefault(key, app) != app:
                reject(f"line {number} repeats a key with a different value")
        unused = dict.fromkeys(apps)
        for name, (config, file) in found.items():
            key = _format_old_key(config)
            if key in apps and config.app in {"", apps[key]}:
                found[name] = config._replace(app=apps[key]), file
                unused.pop(key, None)
        for key in unused:
            self._lose(key, f"this application name in {_OLD_METADATA_FILE} matches no imported file")


_Found = dict[tuple[str, str], tuple[ArchivedConfig, SourceFile]]


def _make_rejection(name: str) -> Callable[[str], NoReturn]:
    # Importing without the metadata is not an option, because encrypted content is useless without its key.
    def reject(reason: str) -> NoReturn:
        raise Problem(
            "bad_value",
            f"cannot read {name}: {reason}. Correct the file, or remove it to import without metadata",
            field="file",
        )

    return reject


def _compose(name: str) -> str:
    """Restore a name that macOS has decomposed. Other names are kept, because NFC also replaces letters."""
    is_decomposed = unicodedata.is_normalized("NFD", name) or any(map(unicodedata.combining, name))
    return unicodedata.normalize("NFC", name) if is_decomposed else name


def is_clutter(name: str) -> bool:
    """Return whether a file was created by an operating system, an editor, or a version control system."""
    return _CLUTTER.search(name) is not None


def find_clutter(names: Collection[str]) -> set[str]:
    """Return the names that an import ignores unless the metadata lists them."""
    groups = {name.partition("/")[0] for name in names}

    def holds_attributes(name: str) -> bool:
        # macOS stores the attributes of the file or folder NAME in ._NAME.
        folder, slash, file = name.rpartition("/")
        original = folder + slash + file[2:]
        return file.startswith("._") and (original in names or original in groups)

    return {name for name in names if is_clutter(name) or holds_attributes(name)}


def _find_outer_folder(names: list[str]) -> str:
    """Return the top-level directory that results from extracting an export and zipping it again, if any."""
    names = [name for name in names if not is_clutter(name)]
    metadata = [name for name in names if name.rpartition("/")[2] in METADATA_FILES]
    if metadata:
        # A deeper file with the same name is a configuration.
        folder, slash, _ = min(metadata, key=lambda name: name.count("/")).rpartition("/")
        return folder + slash
    first = {name.partition("/")[0] for name in names}
    is_nested = all(name.count("/") >= 2 for name in names)  # noqa: PLR2004  # directory/group/file
    return f"{first.pop()}/" if is_nested and len(first) == 1 else ""


# --- writing ---------------------------------------------------------------------------------------------


class ArchiveWriter:
    """Writes configurations to a zip file, one at a time. Use it as a context manager."""

    def __init__(self, output: BinaryIO, *, old_format: bool = False) -> None:
        self._output = output
        self._zip = ZipWriter()
        self._old_format = old_format
        self._configs: list[ArchivedConfig] = []

    def __enter__(self) -> ArchiveWriter:  # noqa: PYI034
        return self

    def add(self, config: ArchivedConfig, content: bytes) -> None:
        self._output.writelines(self._zip.encode_file(config.name, [content]))
        self._configs.append(config)

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self._output.writelines(encode_archive_end(self._zip, self._configs, old_format=self._old_format))


def encode_archive_end(
    writer: ZipWriter, configs: Iterable[ArchivedConfig], *, old_format: bool, comment: str = ""
) -> Iterator[bytes]:
    """Yield what follows the content of the configurations: the metadata file and the central directory."""
    name, parts = _encode_metadata(configs, old_format=old_format)
    if first := next(parts, None):
        yield from writer.encode_file(name, itertools.chain([first], parts))
    yield from writer.encode_directory(comment)


def _encode_metadata(configs: Iterable[ArchivedConfig], *, old_format: bool) -> tuple[str, Iterator[bytes]]:
    """Return the name and content of the metadata file. In the legacy format, the content can be empty."""
    if old_format:
        lines = (f"{_format_old_key(config)}={config.app}\r\n" for config in configs if config.app)
        return _OLD_METADATA_FILE, map(str.encode, lines)
    return METADATA_FILE, map(str.encode, iter_metadata_file(configs))


class PlannedArchive:
    """A `FileSource` that describes an archive before it is written, so that limits can be checked.

    Args:
        iter_configs: yields each configuration with the size of its content.
    """

    def __init__(
        self, iter_configs: Callable[[], Iterator[tuple[ArchivedConfig, int]]], *, old_format: bool
    ) -> None:
        self._iter_configs = iter_configs
        self._old_format = old_format

    def iter_files(self, limits: ArchiveLimits, notes: set[str]) -> Iterator[SourceFile]:  # noqa: ARG002
        for config, size in self._iter_configs():
            yield SourceFile(config.name, size, position=0)
        name, parts = self._encode_metadata()
        yield SourceFile(name, sum(map(len, parts)), position=0)

    def read_chunks(self, position: int, name: str) -> Iterator[bytes]:  # noqa: ARG002
        """Yield the metadata, which is the only file that is read when an archive is opened."""
        return self._encode_metadata()[1]

    def _encode_metadata(self) -> tuple[str, Iterator[bytes]]:
        return _encode_metadata((config for config, _ in self._iter_configs()), old_format=self._old_format)


def write_config_archive(
    configs: Iterable[tuple[ArchivedConfig, bytes]], *, old_format: bool = False
) -> bytes:
    """Return a zip archive that contains the given configurations."""
    output = io.BytesIO()
    with ArchiveWriter(output, old_format=old_format) as writer:
        for config, content in configs:
            writer.add(config, content)
    return output.getvalue()


def iter_metadata_file(configs: Iterable[ArchivedConfig]) -> Iterator[str]:
    """Yield the content of ``.metadata.yml``."""
    return iter_metadata_text(map(_describe_config, configs))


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
