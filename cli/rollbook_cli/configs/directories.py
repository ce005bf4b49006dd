"""Reads and writes a directory as an unpacked archive of configurations."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from rollbook.errors import Problem
from rollbook_common.configs.archive import ArchivedConfig, Loss, iter_metadata_file
from rollbook_common.configs.archive_files import SourceFile, normalize_name
from rollbook_common.configs.archive_layout import METADATA_FILE, METADATA_FILES, is_clutter
lazy from rollbook_common.configs.archive_metadata import parse_metadata

MAX_WATCHED_FILES: Final = 20_000

_BAD_NAME_ERRORS: Final = frozenset({errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ})


def iter_directory_files(directory: Path) -> Iterator[SourceFile]:
    """Yield the files below a directory.

    Symbolic links to files are followed, and so are top-level links to directories, which act as groups.
    A mounted ConfigMap consists of both kinds.
    """
    pending = [""]
    while pending:
        folder = pending.pop()
        try:
            names = sorted(path.name for path in (directory / folder).iterdir())
        except OSError as error:
            if not folder:
                raise
            yield SourceFile(folder.removesuffix("/"), 0, bytes, f"{error.strerror}")
            continue
        is_volume = "..data" in names
        for name in names:
            # Kubernetes keeps the targets of a volume's links in directories that start with "..".
            if is_volume and name.startswith(".."):
                continue
            file = _examine(directory, folder + name)
            if file is not None:
                yield file
            elif not is_clutter(f"{name}/"):
                pending.append(f"{folder}{name}/")


def _examine(directory: Path, name: str) -> SourceFile | None:
    """Describe a file. Return ``None`` for a directory that has to be searched."""
    path, fault, size = directory / name, "", 0
    try:
        status = path.stat()
    except OSError as error:
        fault = "it is a broken symbolic link" if os.path.islink(path) else f"{error.strerror}"  # noqa: PTH114  # never raises
    else:
        if stat.S_ISREG(status.st_mode):
            size = status.st_size
        elif not stat.S_ISDIR(status.st_mode):
            fault = "it is not a regular file"
        elif "/" in name and path.is_symlink():
            fault = "it is a symbolic link to a directory; the path must have the form GROUP/DATAID"
        else:
            return None
    read = partial(_read_file, directory, name)
    return SourceFile(_decode_name(name), size, read, fault, is_hidden="/." in f"/{name}")


def _read_file(directory: Path, name: str) -> bytes:
    try:
        return (directory / name).read_bytes()
    except OSError as error:
        raise Problem(
            "bad_value", f"cannot read {_decode_name(name)}: {error.strerror}", field="file"
        ) from None


def _decode_name(name: str) -> str:
    """Replace bytes that are not valid UTF-8 with escapes, which no data ID can contain."""
    return os.fsencode(name).decode(errors="backslashreplace")


class DirectoryWriter:
    """Writes configurations to a directory, one at a time. Use it as a context manager.

    Attributes:
        losses: the configurations whose names the file system cannot store.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._configs: list[ArchivedConfig] = []
        self._spellings: dict[str, set[str]] = {}
        self.losses: list[Loss] = []

    def __enter__(self) -> DirectoryWriter:  # noqa: PYI034
        self._directory.mkdir(parents=True, exist_ok=True)
        return self

    def add(self, config: ArchivedConfig, content: bytes) -> None:
        # The path cannot escape the directory: groups and data IDs never contain a slash or equal "..".
        path = self._directory / config.name
        if os.name == "nt" and ":" in config.name:
            self.losses.append(Loss(config.name, "Windows does not allow colons in file names"))
            return
        try:
            path.parent.mkdir(exist_ok=True)
            reason = self._claim(config.group) or self._claim(config.name)
            if not reason:
                _replace_file(path, [content])
        except OSError as error:
            if error.errno not in _BAD_NAME_ERRORS:
                raise
            reason = f"this file system cannot store the name ({error.strerror})"
        if reason:
            self.losses.append(Loss(config.name, reason))
        else:
            self._configs.append(config)

    def _claim(self, name: str) -> str:
        """Reserve a file or folder. If it belongs to another name, return the reason instead."""
        # On Windows and macOS, app.yaml and App.yaml are the same file, and G and g are the same folder.
        similar = self._spellings.setdefault(normalize_name(name).casefold(), set())
        for other in similar - {name}:
            with contextlib.suppress(FileNotFoundError):
                if (self._directory / name).samefile(self._directory / other):
                    return f"this file system does not distinguish {name} from {other}"
        similar.add(name)
        return ""

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            _replace_file(self._directory / METADATA_FILE, iter_metadata_file(self._configs))

    def list_other_files(self) -> list[str]:
        """Return the files that are not part of this export, but that an import would publish."""
        exported = {normalize_name(config.name) for config in self._configs}
        files = iter_directory_files(self._directory)
        names = (file.name for file in files if not file.is_hidden and not is_clutter(file.name))
        return sorted(name for name in names if normalize_name(name) not in exported)


def _replace_file(path: Path, parts: Iterable[bytes]) -> None:
    # Overwriting a file in place would keep its old permissions.
    path.unlink(missing_ok=True)
    with path.open("xb") as file:
        file.writelines(parts)


def read_export_origins(path: Path) -> dict[str, str]:
    """If a path is a group or a file inside an export, return the origin of each exported configuration."""
    group = path.resolve() if path.is_dir() else path.resolve().parent
    with contextlib.suppress(OSError, ValueError):
        items = parse_metadata((group.parent / METADATA_FILE).read_bytes(), MAX_WATCHED_FILES)
        return {f"{item.get('group')}/{item.get('dataId')}": item.get("exportedFrom", "") for item in items}
    return {}


def list_config_files(directory: Path) -> dict[Path, str]:
    """Map each file in a directory tree to its relative name, with accented letters in composed form.

    Hidden files are skipped, except for export metadata and the configurations that it lists.
    """
    metadata, items = directory / METADATA_FILE, []
    if metadata.is_file():
        with contextlib.suppress(ValueError):  # The file may be in the middle of an edit.
            items = parse_metadata(metadata.read_bytes(), MAX_WATCHED_FILES)
    exported = {f"{item.get('group')}/{item.get('dataId')}" for item in items}
    files = {}
    for path in directory.rglob("*"):
        name = path.relative_to(directory).as_posix()
        name = name if name in exported else normalize_name(name)
        is_hidden = "/." in f"/{name}" and path.name not in METADATA_FILES
        if path.is_file() and (not is_hidden or name in exported):
            files[path] = name
        if len(files) > MAX_WATCHED_FILES:
            raise Problem("too_large", f"the directory exceeds the limit of {MAX_WATCHED_FILES} files")
    return files
