"""Entry point of the ``rollbook-standalone`` command.

The container starts as root, because Docker creates a missing bind mount as root, and mounted files may be
readable only by their owner. The import, including its temporary registry on loopback, runs as root. The
process then drops root privileges before it opens the public ports.
"""

import asyncio
import contextlib
import dataclasses
import functools
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NoReturn

import click

from rollbook import __version__
from rollbook.errors import Problem
from rollbook_common.program import logs
from rollbook_common.settings.declarations import is_service_link, settings_command
from rollbook_registry.app.cli import EXIT_USAGE, OPTION_GROUPS, serve
from rollbook_registry.auth.core.user_records import check_username
from rollbook_registry.standalone import environment, first_import, first_start
from rollbook_registry.standalone.server import StandaloneServer, StandaloneSettings
lazy from rollbook_registry.app import file_checks

DEFAULT_USER_ID: Final = 65532


@click.command(
    "rollbook-standalone",
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
def main(options: tuple[str, ...]) -> None:
    """Run the Rollbook registry in place of a Nacos container, for development and tests.

    The first start imports the configurations that are mounted at /home/nacos/import. To require logins, set
    NACOS_AUTH_ENABLE=true and set ROLLBOOK_NACOS_ADMIN_PASSWORD to a password.

    OPTIONS are the options of rollbook-registry. Pass --help-all to list them.
    """
    # If -h were declared as an option, Click would also find it inside a Java option such as -Dnacos.home.
    if "-h" in options[:1]:
        click.echo(click.get_current_context().get_help())
        return
    # Process 1 ignores every signal that it does not handle, and the registry's handlers do not exist yet.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    home = Path(os.environ.pop("ROLLBOOK_STANDALONE_HOME", "/home/nacos"))
    for name, value in list(os.environ.items()):
        # Remove Kubernetes service links. Keep MYSQL_SERVICE_HOST, which can also be a Nacos variable.
        if name.startswith(("NACOS", "ROLLBOOK", "SERVER")) and is_service_link(name, value):
            del os.environ[name]
    with _exit_on_error():
        nacos = environment.NacosEnvironment(os.environ, home, " ".join(options))
        os.environ.pop(environment.PASSWORD_VARIABLE, "")
        if username := os.environ.pop(environment.USERNAME_VARIABLE, ""):
            check_username(username, environment.USERNAME_VARIABLE)
        for name, value in environment.choose_defaults(nacos).items():
            os.environ[name] = os.environ.get(name) or value
    command = settings_command(
        "rollbook-standalone",
        StandaloneSettings,
        summary="Run the Rollbook registry in place of a Nacos container, for development and tests.",
        version=__version__,
        groups=OPTION_GROUPS,
        check_files=functools.partial(_check_files, nacos),
    )(functools.partial(_run, nacos, username))
    next(option for option in command.params if option.name == "auth").default = "none"
    command(_drop_nacos_command(command, options))


def _drop_nacos_command(command: click.Command, options: tuple[str, ...]) -> tuple[str, ...]:
    """Ignore a leftover command, as the Nacos image does, but reject what could be a misspelled option."""
    remedy = 'remove the "command" and "entrypoint" keys ("args" and "command" in Kubernetes)'
    if options == ("-m", "standalone"):
        return ()
    if options and not re.match(r"--[\w-]+(?:=|$)", options[0]):
        click.echo(f"Warning: Rollbook does not run the container's command, so {remedy}.")
        return ()
    try:
        command.make_parser(click.Context(command, **command.context_settings)).parse_args(list(options))
    except click.NoSuchOption as error:
        raise click.UsageError(f"{error.format_message()}\nIf it was meant for Nacos, {remedy}.") from None
    return options


def _check_files(nacos: environment.NacosEnvironment, settings: StandaloneSettings) -> None:
    logs.configure_logging("error", settings.log_format)
    _print_warnings(nacos, settings, environment.choose_password(nacos, settings))
    first_start.check_mounts(nacos, settings)
    # The registry's own check would reject a short password.
    file_checks.check_files(dataclasses.replace(settings, nacos_admin_password_file=None))


def _is_protected(nacos: environment.NacosEnvironment) -> bool:
    """Return whether to use protected mode, because no Nacos or Rollbook setting turns logins on or off."""
    sources = set(map(click.get_current_context().get_parameter_source, ("auth", "nacos_auth")))
    return sources == {click.core.ParameterSource.DEFAULT} and not nacos.has_login_choice


def _print_warnings(nacos: environment.NacosEnvironment, settings: StandaloneSettings, password: str) -> None:
    for warning in environment.find_warnings(nacos, settings, password, is_protected=_is_protected(nacos)):
        click.echo(f"Warning: {warning}")


def _run(nacos: environment.NacosEnvironment, username: str, settings: StandaloneSettings) -> None:
    if port_file := os.environ.get("HEALTHCHECK_PORT_FILE"):
        # The image's health check reads the port from this file. If the file cannot be written, the health
        # check uses the port from the environment variables instead.
        with contextlib.suppress(OSError):
            Path(port_file).write_text(str(settings.http_port), "ascii")
    with _exit_on_error():
        password = environment.choose_password(nacos, settings)
        _print_warnings(nacos, settings, password)
        with first_start.guard_import(nacos, settings):
            pending = []
            for mount in first_import.list_mounts(nacos.home):
                if first_import.is_imported(mount, settings.data_dir):
                    click.echo(f"{mount} was imported on an earlier start, so it is skipped.")
                else:
                    pending.append(mount)
            if pending:
                _import_in_child_process(pending, settings)
        if os.geteuid() == 0:
            _give_up_root(settings.data_dir)
    logs.configure_logging(settings.log_level, settings.log_format)
    serve(
        settings,
        functools.partial(
            StandaloneServer,
            username=username,
            password=password,
            console_port=nacos.console_port,
            is_protected=_is_protected(nacos),
        ),
    )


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
