"""Writes the application's files atomically, without overwriting files that the sidecar has never managed.

Readers see either all the old files or all the new ones. As with a ConfigMap volume, an ``open()`` call that
coincides with an update can fail with ``ENOENT`` and should be retried.

Each update is written to a new subdirectory, called a generation, and then activated by renaming a symlink.
The names and the order of operations are those of a ConfigMap volume, because file watchers depend on them.
For example, a watch on a file fires only when the old generation is removed. The layout is::

    app.yaml -> ..data/app.yaml
    ..data -> ..2026_01_31_09_30_00.123456789
    ..2026_01_31_09_30_00.123456789/app.yaml

The sidecar's own state is kept out of the application's sight in the sibling directory ``NAME.state`` if that
exists, as it does in a pod. Otherwise, it is kept next to the files::

    ..2026_01_31_09_30_00.123456789/..sources
    ..waiting       why the application cannot start yet; empty once it can
    ..reload        exists until the application is notified of the last change

The ``..reload`` marker ensures that a sidecar that is killed during a write still reloads the application
after it restarts.

A subdirectory is normally a single symlink. If it is a real directory, because it contains a mount point or
someone has replaced the symlink, its entries are linked individually and everything else in it is left alone.
"""

import contextlib
import errno
import os
import re
import shutil
import stat
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path, PurePath
from typing import Final

import msgspec

from rollbook_common.files.durable_files import AtomicFile, sync_directory

DATA_LINK: Final = "..data"
SOURCES_FILE: Final = "..sources"
"""A JSON file for each generation that maps file paths to the configurations they came from."""
WAITING_FILE: Final = "..waiting"
RELOAD_FILE: Final = "..reload"

_GENERATION_NAME: Final = re.compile(r"\.\.([0-9a-f]{16}|[0-9_]{19}\.[0-9]+)")
"""Also matches hexadecimal names, because an existing directory can contain them."""


class ForeignFileError(OSError):
    """A file that the sidecar did not create is in the way of a configuration file."""


class ConfigDirectory:
    """The directory that holds the application's configuration files.

    Args:
        path: the directory, which is created if it does not exist.
        mode: the permissions of the files. Anyone who can read the files can also list the directories.
        mount_points: relative paths of empty files to create, or of directories if they end with a slash.

    Attributes:
        conflict: which files the last update skipped because other files were in their way, if any.
    """

    def __init__(self, path: Path, mode: int, *, mount_points: Collection[str] = ()) -> None:
        self.path = path
        state_path = Path(f"{path.absolute()}.state")
        self.state_path = state_path if _is_real_directory(state_path) else path
        self.conflict = ""
        self._mode = mode
        self._directory_mode = mode | 0o300 | (mode & 0o444) >> 2
        self._mount_points = mount_points
        self._managed: Collection[str] = ()
        """The paths written by the last update, kept in memory in case the record on disk is deleted."""

    def read_files(self, sources: Mapping[str, str]) -> dict[str, bytes] | None:
        """Read the current files, skipping any that came from a different configuration than in ``sources``.

        Returns ``None`` if there is no readable generation.
        """
        written = self._read_sources()
        if written is None:
            return None
        contents = {}
        for path, source in written.items():
            if sources.get(path) == source:
                with contextlib.suppress(OSError):
                    contents[path] = (self.path / DATA_LINK / path).read_bytes()
        return contents

    def has_files(self, contents: Mapping[str, bytes], sources: Mapping[str, str]) -> bool:
        """Return whether the directory exposes exactly these files, with the correct permissions."""
        written = self._read_sources()
        try:
            paths = contents.keys() - self._find_blocked(contents, written or ())
            return (
                written == {path: sources[path] for path in paths}
                and self._list_links(paths) == {self._locate_link(path) for path in paths}
                and all(
                    (self.path / path).stat().st_mode & 0o777 == self._mode
                    and (self.path / path).read_bytes() == contents[path]
                    for path in paths
                )
            )
        except OSError:
            return False

    def replace_files(self, contents: Mapping[str, bytes], sources: Mapping[str, str]) -> None:
        """Replace all files atomically, undoing any changes that others have made to them.

        A file that the sidecar has never managed is not overwritten. It fails the first update, so that the
        application does not start with it. Later updates skip it and set ``conflict``.

        Raises:
            OSError: the update failed and should be retried. Readers still see a consistent set of files.
        """
        self._prepare()
        old = self._find_present()
        old_files = _list_files(self.path / old) if old else set()
        managed = self._read_sources()
        owned = set(self._managed or old_files if managed is None else managed)
        blocked = self._find_blocked(contents, owned)
        conflict = "; ".join(f"{self.path / path} already exists; move or delete it" for path in blocked)
        if blocked and not old and not owned:
            raise ForeignFileError(conflict)
        contents = {path: content for path, content in contents.items() if path not in blocked}
        self._switch_generation(contents, sources)
        self._managed, self.conflict = set(contents), conflict
        self._update_links(contents, removed=owned - contents.keys())
        # Files that others create in a linked subdirectory, such as an editor's backups, end up in the
        # generation and would be deleted with it.
        for path in old_files - owned - contents.keys():
            with contextlib.suppress(OSError):
                self._create_parents(self.path / DATA_LINK, path)
                (self.path / old / path).rename(self.path / DATA_LINK / path)
        self._remove_old_generations()

    def set_waiting(self, reason: str) -> None:
        """Record why the application cannot start yet. An empty reason means that it can start."""
        self._prepare()
        with AtomicFile(self.state_path / WAITING_FILE, sync=False) as file:
            file.write_chunk(reason.encode())
            file.temporary_path.chmod(self._mode)

    def is_reload_due(self) -> bool:
        return os.path.lexists(self.state_path / RELOAD_FILE)

    def note_reload_due(self) -> None:
        self._create_directory(self.state_path)
        (self.state_path / RELOAD_FILE).touch()

    def note_reload_done(self) -> None:
        # Failing to delete the marker is harmless: it only causes an extra reload after a restart.
        with contextlib.suppress(OSError):
            (self.state_path / RELOAD_FILE).unlink()

    def _prepare(self) -> None:
        """Create the directories and mount points, and clean up after an interrupted update."""
        self._create_directory(self.path)
        self._create_directory(self.state_path)
        for point in self._mount_points:
            self._create_parents(self.path, point)
            if point.endswith("/"):
                self._create_directory(self.path / point)
            elif not os.path.lexists(self.path / point):
                self._write_file(self.path / point, b"")
        self._remove_old_generations()

    def _switch_generation(self, contents: Mapping[str, bytes], sources: Mapping[str, str]) -> None:
        # Check first, because every failed attempt would wake the programs that watch the directory.
        total, used, _ = shutil.disk_usage(self.path)
        if total and total - used < sum(map(len, contents.values())):
            reason = "No space left on device; check whether the application keeps old versions open"
            raise OSError(errno.ENOSPC, reason)
        seconds, nanoseconds = divmod(time.time_ns(), 10**9)
        new = time.strftime(f"..%Y_%m_%d_%H_%M_%S.{nanoseconds:09}", time.gmtime(seconds))
        try:
            self._create_directory(self.path / new)
            for path, content in contents.items():
                self._create_parents(self.path / new, path)
                self._write_file(self.path / new / path, content)
            self._create_directory(self.state_path / new)
            record = msgspec.json.encode({path: sources[path] for path in contents})
            self._write_file(self.state_path / new / SOURCES_FILE, record)
            sync_directory(self.path / new)
            if _is_real_directory(self.path / DATA_LINK):  # restored from a copy that followed symlinks
                shutil.rmtree(self.path / DATA_LINK)
            self._replace_link(DATA_LINK, new)
        except OSError:
            self._remove_old_generations()
            raise
        sync_directory(self.path)

    def _update_links(self, paths: Collection[str], *, removed: Collection[str]) -> None:
        wanted = {self._locate_link(path) for path in paths}
        present = self._list_links([*paths, *removed])
        for name in sorted(wanted):
            if not os.path.lexists(self.path / name):
                (self.path / name).symlink_to(_make_link_target(name))
            elif name not in present or "/" in name:
                # A watch on a real subdirectory does not see the switch, so its links are always renewed.
                self._replace_link(name, _make_link_target(name))
        edited = {path for path in removed if self._locate_link(path) == path}
        for name in (present | edited) - wanted:
            with contextlib.suppress(OSError):  # already gone, or now a directory or another user's file
                (self.path / name).unlink()

    def _replace_link(self, name: str, target: str) -> None:
        temporary = self.path / f"{DATA_LINK}_tmp"
        temporary.unlink(missing_ok=True)
        temporary.symlink_to(target)
        if _is_real_directory(self.path / name):
            (self.path / name).rmdir()
        temporary.replace(self.path / name)

    def _write_file(self, path: Path, content: bytes) -> None:
        with path.open("xb") as file:
            os.fchmod(file.fileno(), self._mode)
            file.write(content)
            file.flush()
            # Sync before switching the symlink, or a power failure could leave it pointing to empty files.
            os.fsync(file.fileno())

    def _create_parents(self, directory: Path, path: str) -> None:
        for parent in reversed(PurePath(path).parents[:-1]):
            self._create_directory(directory / parent)

    def _create_directory(self, path: Path) -> None:
        try:
            path.mkdir(parents=path in {self.path, self.state_path})
        except FileExistsError:
            _regain_access(path)
        else:
            # Override the umask, but preserve the setgid bit, which determines the group of new files.
            path.chmod(self._directory_mode | path.stat().st_mode & 0o2000)

    def _locate_link(self, path: str) -> str:
        """Return where a file's symlink belongs: at its first component that is not a real directory."""
        for parent in reversed(PurePath(path).parents[:-1]):
            if not _is_real_directory(self.path / parent):
                return str(parent)
            _regain_access(self.path / parent)
        return path

    def _find_blocked(self, paths: Iterable[str], owned: Collection[str]) -> list[str]:
        """Return the paths that cannot be written without destroying someone else's files."""
        blocked = []
        for path in paths:
            name = self._locate_link(path)
            link = self.path / name
            if _is_real_directory(link):
                is_blocked = not os.access(link, os.R_OK) or any(link.iterdir())
            elif "/" in name and not os.access(link.parent, os.W_OK | os.X_OK):
                is_blocked = True  # the subdirectory was replaced by another user
            elif self._is_own_link(name):
                is_blocked = name != path and path not in owned and os.path.lexists(self.path / path)
            else:
                is_blocked = os.path.lexists(link) and not any(f"{p}/".startswith(f"{name}/") for p in owned)
            if is_blocked:
                blocked.append(path)
        return blocked

    def _is_own_link(self, name: str) -> bool:
        link = self.path / name
        try:
            return str(link.readlink()) == _make_link_target(name)
        except OSError:
            return False

    def _list_links(self, paths: Iterable[str]) -> set[str]:
        """Return the sidecar's symlinks at the top level, and those in subdirectories for the given files."""
        names = {entry.name for entry in self.path.iterdir()} | {self._locate_link(path) for path in paths}
        return set(filter(self._is_own_link, names))

    def _find_present(self) -> str:
        try:
            name = str((self.path / DATA_LINK).readlink())
        except OSError:
            return ""
        return name if _GENERATION_NAME.fullmatch(name) else ""

    def _read_sources(self) -> dict[str, str] | None:
        try:
            record = (self.state_path / self._find_present() / SOURCES_FILE).read_bytes()
            return msgspec.json.decode(record, type=dict[str, str])
        except OSError, msgspec.DecodeError:
            return None

    def _remove_old_generations(self) -> None:
        present = self._find_present()
        for path in {*self.path.iterdir(), *self.state_path.iterdir()}:
            if path.name != present and _GENERATION_NAME.fullmatch(path.name):
                shutil.rmtree(path, ignore_errors=True)


def _make_link_target(name: str) -> str:
    return f"{'../' * name.count('/')}{DATA_LINK}/{name}"


def _is_real_directory(path: Path) -> bool:
    return os.path.lexists(path) and stat.S_ISDIR(path.lstat().st_mode)


def _regain_access(directory: Path) -> None:
    """Undo a ``chmod`` that has locked the sidecar out of a directory that it owns."""
    with contextlib.suppress(OSError):
        mode = directory.stat().st_mode
        if stat.S_ISDIR(mode) and mode & stat.S_IRWXU != stat.S_IRWXU:
            directory.chmod(mode | stat.S_IRWXU)


def _list_files(directory: Path) -> set[str]:
    """Return the relative paths of a generation's files, making its directories accessible on the way."""
    files = set()
    _regain_access(directory)
    for parent, directories, names in os.walk(directory):
        for name in directories:
            if not Path(parent, name).is_symlink():
                _regain_access(Path(parent, name))
        files |= {str(Path(parent, name).relative_to(directory)) for name in names}
    return files - {SOURCES_FILE}
