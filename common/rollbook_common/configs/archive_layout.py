"""Decides from the file names of an archive which files are clutter and which folder contains the groups."""

import re
from collections.abc import Collection, Iterable
from typing import Final

from rollbook_common.configs.archive_files import SourceFile

METADATA_FILE: Final = ".metadata.yml"
OLD_METADATA_FILE: Final = ".meta.yml"
METADATA_FILES: Final = frozenset({METADATA_FILE, OLD_METADATA_FILE})

_MAX_OUTER_FOLDERS: Final = 8

_CLUTTER: Final = re.compile(
    r"(?:^|/)(?:(?:__MACOSX|\.git|\.hg|\.svn|\.idea|\.vscode)/"
    r"|(?:\.DS_Store|Thumbs\.db|desktop\.ini|\.git(?:ignore|attributes|keep)?|\.[^/]+\.sw[op])$)",
    re.IGNORECASE,
)
_DOCUMENT_EXTENSION: Final = re.compile(
    r"\.(?:md|markdown|rst|adoc|pdf|docx?|xlsx?|png|jpe?g)$", re.IGNORECASE
)
_COMPANION_FILE: Final = re.compile(
    r"^(?:readme|licen[cs]e|notice|notes?|changelog|makefile)(?![a-z])|说明|^\."
    rf"|{_DOCUMENT_EXTENSION.pattern}|\.(?:sh|bat|cmd|ps1|log|zip)$",
    re.IGNORECASE,
)
"""Documents, scripts and hidden files, which people put beside the group folders."""
_DOCUMENTATION: Final = re.compile(
    r"(?:^|/)(?:(?:readme|licen[cs]e|changelog|contributing|[^/]*说明[^/.]*)"
    r"(?:[-_.][a-z_-]{2,5}(?=\.))?(?:\.(?:md|markdown|rst|adoc|txt))?)$",
    re.IGNORECASE,
)
_EXPORT_FOLDER: Final = re.compile(r"(?:^|[_-])(?:export|backup)s?(?:$|[_. -]?[\d(])", re.IGNORECASE)


def is_clutter(name: str) -> bool:
    """Return whether a file was created by an operating system, an editor, or a version control system."""
    return _CLUTTER.search(name) is not None


def is_documentation(name: str) -> bool:
    """Return whether a file describes its folder, like ``README.md`` but unlike ``license.yaml``."""
    return _DOCUMENTATION.search(name) is not None


def is_project_documentation(name: str, group: str) -> bool:
    """Like `is_documentation`, but include any document that is not in a group's folder."""
    has_extension = _DOCUMENT_EXTENSION.search(name) is not None
    return is_documentation(name) or (has_extension and not is_in_group_folder(name, group))


def is_in_group_folder(name: str, group: str) -> bool:
    """Return whether a file is in the folder ``group``, or in a folder that is named like a group."""
    folder = name.rpartition("/")[0]
    return bool(folder) and (folder == group or _is_named_like_group(folder))


def move_into_group(files: list[SourceFile], group: str) -> list[SourceFile]:
    """Move all files into ``group`` if their folders are not groups, as with one folder per service.

    The files are left unchanged if they come from an export, or if the directory already has top-level files
    that belong to ``group``.
    """
    names = [file.name for file in files if not is_clutter(file.name)]
    has_groups = any(name.rpartition("/")[2] in METADATA_FILES for name in names) or any(
        _is_named_like_group(folder) or folder == group for name in names for folder in name.split("/")[:-1]
    )
    if has_groups or not _has_only_companions(names):
        return files
    return [file._replace(name=file.name.rpartition("/")[2]) for file in files if not is_clutter(file.name)]


def find_clutter(names: Collection[str]) -> set[str]:
    """Return the names that an import ignores unless the metadata lists them."""
    groups = {name.partition("/")[0] for name in names}

    def holds_attributes(name: str) -> bool:
        # macOS stores the attributes of the file or folder NAME in ._NAME.
        folder, slash, file = name.rpartition("/")
        original = folder + slash + file[2:]
        return file.startswith("._") and (original in names or original in groups)

    return {name for name in names if is_clutter(name) or holds_attributes(name)}


def find_outer_folder(files: Iterable[SourceFile], *, has_loose_files: bool) -> str:
    """Return the path that precedes ``GROUP/DATAID``, as when an export was extracted and zipped again.

    Args:
        has_loose_files: whether top-level files can be configurations.
    """
    files = [file for file in files if not is_clutter(file.name)]
    if metadata := [file.name for file in files if file.name.rpartition("/")[2] in METADATA_FILES]:
        # A deeper file with the same name is a configuration.
        folder, slash, _ = min(metadata, key=lambda name: name.count("/")).rpartition("/")
        return folder + slash
    names, outer = [file.name for file in files if not file.is_hidden], ""
    if has_loose_files and not _has_only_companions(names):
        return ""
    for _ in range(_MAX_OUTER_FOLDERS):
        if len(folders := _list_folders(names)) != 1:
            break
        folder, names = folders.pop(), [name.partition("/")[2] for name in names if "/" in name]
        if not _contains_groups(folder, names, is_top_level=not outer):
            break
        outer += f"{folder}/"
    return outer


def _contains_groups(folder: str, names: list[str], *, is_top_level: bool) -> bool:
    """Return whether a folder contains groups, as opposed to being a group that has stray subfolders."""
    subfolders, files = _list_folders(names), [name for name in names if "/" not in name]
    if is_top_level and not files:
        return True
    if not subfolders or _is_named_like_group(folder):
        return False
    if _EXPORT_FOLDER.search(folder) or any(map(_is_named_like_group, subfolders)):
        return True
    return _has_only_companions(files) if files else len(subfolders) > 1


def _list_folders(names: Iterable[str]) -> set[str]:
    return {name.partition("/")[0] for name in names if "/" in name}


def _has_only_companions(names: Iterable[str]) -> bool:
    return all("/" in name or _COMPANION_FILE.search(name) for name in names)


def _is_named_like_group(folder: str) -> bool:
    return folder.upper().endswith("GROUP")
