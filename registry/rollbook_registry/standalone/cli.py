"""Entry point of the ``rollbook-standalone`` command.

The container starts as root, because Docker creates a missing bind mount as root, and mounted files may be
readable only by their owner. The import, including its temporary registry on loopback, runs as root. The
process then drops root privileges before it opens the public ports.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import click

from rollbook import __version__
from rollbook.errors import Problem
from rollbook_common.program import logs
from rollbook_common.settings.declarations import settings_command
from rollbook_registry.app.cli import EXIT_USAGE, OPTION_GROUPS, serve
from rollbook_registry.standalone import environment, first_import
from rollbook_registry.standalone.server import StandaloneServer, StandaloneSettings
from rollbook_registry.storage.directory_lock import make_data_directory

if TYPE_CHECKING:
    from collections.abc import Iterator

DEFAULT_USER_ID: Final = 65532


@click.command(
    "rollbook-standalone",
    context_settings={"ignore_unknown_options": True, "help_option_names": ["-h", "--help"]},
)
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
def main(options: tuple[str, ...]) -> None:
    """Run the Rollbook registry in place of a Nacos container, for development and tests.

    The first start imports the configurations that are mounted at /home/nacos/import. To require logins, set
    NACOS_AUTH_ENABLE=true and set ROLLBOOK_NACOS_ADMIN_PASSWORD to a password.

    OPTIONS are the options of rollbook-registry. Pass --help-all to list them.
    """
    # Process 1 ignores every signal that it does not handle, and the registry's handlers do not exist yet.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    home = Path(os.environ.pop("ROLLBOOK_STANDALONE_HOME", "/home/nacos"))
    password = os.environ.pop(environment.PASSWORD_VARIABLE, "")
    with _exit_on_error():
        for name, value in environment.choose_defaults(os.environ, home).items():
            os.environ[name] = os.environ.get(name) or value
    settings_command(
        "rollbook-standalone",
        StandaloneSettings,
        summary="Run the Rollbook registry in place of a Nacos container, for development and tests.",
        version=__version__,
        groups=OPTION_GROUPS,
    )(functools.partial(_run, home, password))(options)


def _run(home: Path, given_password: str, settings: StandaloneSettings) -> None:
    with _exit_on_error():
        password = environment.choose_password(os.environ, settings, given_password)
        console_port = environment.read_port(os.environ, "NACOS_CONSOLE_PORT", 8080)
        for warning in environment.find_warnings(os.environ, home, password):
            click.echo(f"Warning: {warning}")
        make_data_directory(settings.data_dir)
        pending = []
        for mount in first_import.list_mounts(home):
            if first_import.is_imported(mount, settings.data_dir):
                click.echo(
                    f"{mount} was imported on an earlier start. To repeat that, delete the data volume."
                )
            else:
                pending.append(mount)
        if pending:
            _import_in_child_process(pending, settings)
        if os.geteuid() == 0:
            _give_up_root(settings.data_dir)
    logs.configure_logging(settings.log_level, settings.log_format)
    serve(settings, functools.partial(StandaloneServer, password=password, console_port=console_port))


def _import_in_child_process(mounts: list[Path], settings: StandaloneSettings) -> None:
    """Import in a child process, so that its memory and logging settings do not affect the server."""
    child = os.fork()
    if not child:
        _import_and_exit(mounts, settings)
    try:
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    except BaseException:
        os.kill(child, signal.SIGKILL)
        raise
    if status < 0:
        raise OSError(f"the import was killed by signal {-status}; the next start repeats it")
    if status:
        sys.exit(status)


def _import_and_exit(mounts: list[Path], settings: StandaloneSettings) -> NoReturn:
    # Discard the temporary registry's log, which has an audit event for each configuration.
    with Path(os.devnull).open("w") as nowhere, _exit_on_error():
        with contextlib.redirect_stderr(nowhere):
            logs.configure_logging("error", settings.log_format)
        asyncio.run(first_import.import_mounts(mounts, settings))
    sys.exit(0)


def _give_up_root(data_dir: Path) -> None:
    """Switch to the user who owns the volume, so that this user can delete its files on the host.

    If root owns the volume, switch to the default user.
    """
    volume = data_dir.parent.stat()
    user, group = (volume.st_uid, volume.st_gid) if volume.st_uid else (DEFAULT_USER_ID, DEFAULT_USER_ID)
    # Some file systems ignore owners. If the owner does matter, the registry reports a permission error.
    with contextlib.suppress(OSError):
        for path in (*data_dir.rglob("*"), data_dir):
            os.chown(path, user, group, follow_symlinks=False)
    try:
        os.setgroups([])
        os.setgid(group)
        os.setuid(user)
    except OSError as error:
        raise OSError(
            f"cannot switch to user {user}: {error.strerror}; run the container with --user"
        ) from None


@contextlib.contextmanager
def _exit_on_error() -> Iterator[None]:
    try:
        yield
    except Problem as problem:
        click.echo(f"Error: {problem.detail}", err=True)
        sys.exit(EXIT_USAGE)
    except OSError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(1)
