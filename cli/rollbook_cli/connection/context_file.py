"""Stores the named contexts that ``rollbook login`` creates.

The file never contains a password. It holds the expiring token that the registry issued in exchange for the
password, or the path of a token file, which is read on each run because Kubernetes rotates such tokens.
"""

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final
lazy import fcntl  # unavailable on Windows

import click
import msgspec

from rollbook.net.registry_address import are_valid_credentials
from rollbook_common.files.durable_files import AtomicFile
from rollbook_common.files.text_encoding import read_text

PATH_VARIABLE: Final = "ROLLBOOKCONFIG"
"""The environment variable that overrides the file's path, like ``KUBECONFIG``.

Its name has no underscore because the servers treat ``ROLLBOOK_`` variables as settings.
"""


class SavedContext(msgspec.Struct, kw_only=True, omit_defaults=True):
    url: str
    namespace: str = ""
    registry_ca: str = ""
    user: str = ""
    token: str = ""
    token_file: str = ""

    def __post_init__(self) -> None:
        if self.token and not are_valid_credentials(self.token):
            raise ValueError("invalid token")


class Contexts(msgspec.Struct):
    current: str = ""
    contexts: dict[str, SavedContext] = {}

    def find(self, name: str) -> SavedContext:
        if name not in self.contexts:
            known = f"Available contexts: {', '.join(sorted(self.contexts))}." if self.contexts else ""
            raise click.ClickException(
                f"context {name} not found. {known or 'Create one with `rollbook login ADDRESS`.'}"
            )
        return self.contexts[name]


def get_contexts_path() -> Path:
    directory = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    # Path.expanduser() would fail for a user without a home directory, which is common in containers.
    path = os.environ.get(PATH_VARIABLE) or f"{directory}/rollbook/contexts.json"
    return Path(os.path.expanduser(path))  # noqa: PTH111


def read_contexts() -> Contexts:
    path = get_contexts_path()
    # Unlike Path.exists(), this does not fail if the home directory belongs to another user.
    if not os.path.exists(path):  # noqa: PTH110
        return Contexts()
    try:
        return msgspec.json.decode(read_text(path).strip() or "{}", type=Contexts)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise click.ClickException(
            f"cannot read the contexts in {path}: {reason}. Fix the file, or delete it and log in again."
        ) from None


@contextlib.contextmanager
def edit_contexts() -> Iterator[Contexts]:
    """Yield the contexts, and then atomically replace the file with one that only its owner can read."""
    path = Path(os.path.realpath(get_contexts_path()))
    try:
        if path.exists() and not path.is_file():
            raise click.ClickException(f"cannot save the contexts in {path}: not a regular file")
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:
            if sys.platform != "win32":
                # Lock the directory, because a lock on the file would not survive its replacement.
                directory = os.open(path.parent, os.O_RDONLY)
                stack.callback(os.close, directory)
                fcntl.flock(directory, fcntl.LOCK_EX)
            contexts = read_contexts()
            yield contexts
            with AtomicFile(path) as file:
                file.write_chunk(msgspec.json.format(msgspec.json.encode(contexts)) + b"\n")
    except OSError as error:
        raise click.ClickException(f"cannot save the contexts in {path}: {error.strerror}") from None
