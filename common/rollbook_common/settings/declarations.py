"""Declarative settings for the server programs.

A program declares its settings as a frozen dataclass whose fields are created by :func:`setting`. Each field
defines a flag (``--unhealthy-after``), an environment variable (``ROLLBOOK_UNHEALTHY_AFTER``) and a key in
the TOML settings file (``unhealthy-after``), in that order of precedence. Validation, help text and the
settings reference are generated from the same declaration, so they cannot drift apart.

Kubernetes injects environment variables, known as service links, for every Service in a pod's namespace. For
a Service named ``rollbook``, they share the prefix of the settings, as in ``ROLLBOOK_PORT``. Service links
are recognized by their name and value together, and ignored.
"""

import dataclasses
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, get_type_hints
lazy import difflib

import click
from click.core import ParameterSource

from rollbook.errors import Problem
from rollbook_common.files.text_encoding import read_text
from rollbook_common.settings.command_group import HELP_OPTIONS
from rollbook_common.settings.definitions import (
    VARIABLE_PREFIX,
    OptionGroup,
    SettingDefinition,
    SettingMetadata,
)
from rollbook_common.settings.toml_values import parse_toml
lazy from rollbook_common.settings import help_text, report

__all__ = [
    "VARIABLE_PREFIX",
    "OptionGroup",
    "SettingDefinition",
    "SettingsCommand",
    "find_closest_name",
    "foreign_config_option",
    "list_settings",
    "option_type",
    "setting",
    "settings_command",
]

_TYPO_SIMILARITY: Final = 0.85
"""Minimum difflib similarity to a setting's name at which an unknown variable is treated as a typo."""

_SIMILAR_VARIABLES: Final = frozenset(
    {
        "ROLLBOOK_CONFIG",
        "ROLLBOOK_CONFIGS",
        "ROLLBOOK_HTTPS_PORT",
        "ROLLBOOK_HTTP_PORT",
        "ROLLBOOK_NAMESPACE",
        "ROLLBOOK_NAMESPACES",
        "ROLLBOOK_PORT",
        "ROLLBOOK_PORTS",
        "ROLLBOOK_REGISTER",
        "ROLLBOOK_SERVICE",
        "ROLLBOOK_SERVICES",
    }
)
"""Variables that are valid for one program but would be mistaken for a typo by another."""

_SERVICE_LINK_URL: Final = re.compile(r"(?:tcp|udp|sctp)://\S+")
_SERVICE_LINK_PATTERNS: Final = (
    # Name and value patterns of service links. See kubelet_pods.go and envvars.go in Kubernetes.
    (re.compile(r".*SERVICE_HOST"), re.compile(r"[0-9a-fA-F.:]+")),
    (re.compile(r".*SERVICE_PORT(_[A-Z0-9_]+)?"), re.compile(r"\d+")),
    (re.compile(r".*PORT(_\d+_(TCP|UDP|SCTP))?"), _SERVICE_LINK_URL),
    (re.compile(r".*PORT_\d+_(TCP|UDP|SCTP)_PROTO"), re.compile(r"tcp|udp|sctp")),
    (re.compile(r".*PORT_\d+_(TCP|UDP|SCTP)_PORT"), re.compile(r"\d+")),
    (re.compile(r".*PORT_\d+_(TCP|UDP|SCTP)_ADDR"), re.compile(r"[0-9a-fA-F.:]+")),
)

_METADATA_KEY: Final = "rollbook.setting"

_CHECKS_KEY: Final = "rollbook.check-config"
_PRINTS_KEY: Final = "rollbook.print-config"
_HELP_ALL_KEY: Final = "rollbook.help-all"


def setting(default: Any, help: str, **meta: Any) -> Any:  # noqa: A002  # same name as in click and argparse
    """Declare a setting as a dataclass field; a default of ``...`` makes it required."""
    info = {_METADATA_KEY: SettingMetadata(help=help, **meta)}
    if default is ...:
        return dataclasses.field(metadata=info)
    return dataclasses.field(default=default, metadata=info)


def option_type(type_: type[Any], **meta: Any) -> click.ParamType[Any]:
    """Return a click type that parses and validates an ordinary option in the same way as a setting."""
    return SettingDefinition("", type_, None, SettingMetadata(help="", **meta)).click_type


def list_settings(settings: type[Any]) -> list[SettingDefinition]:
    hints = get_type_hints(settings)
    result = []
    for field in dataclasses.fields(settings):
        default = ... if field.default is dataclasses.MISSING else field.default
        result.append(
            SettingDefinition(field.name, hints[field.name], default, field.metadata[_METADATA_KEY])
        )
    return result


class _SettingOption(click.Option):
    """An option that ignores its environment variable if the value is blank or a Kubernetes service link."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        del ctx
        values = {name: os.environ.get(name, "") for name in self.envvar or ()}
        return next((v for name, v in values.items() if v.strip() and not is_service_link(name, v)), None)


def is_service_link(name: str, value: str) -> bool:
    return any(n.fullmatch(name.upper()) and v.fullmatch(value) for n, v in _SERVICE_LINK_PATTERNS)


def find_closest_name(name: str, names: Collection[str], *, min_similarity: float = 0.6) -> str:
    found = difflib.get_close_matches(name, list(names), n=1, cutoff=min_similarity)
    return found[0] if found else ""


def check_environment_variables(environment: Mapping[str, str], known_variables: Sequence[str]) -> None:
    """Reject any ``ROLLBOOK_`` variable that looks like a misspelling of one of this program's settings.

    Other unknown variables are allowed, because they may be intended for another Rollbook program.
    """
    names = {name.removeprefix(VARIABLE_PREFIX): name for name in known_variables}
    for variable, value in environment.items():
        if (
            not variable.upper().startswith(VARIABLE_PREFIX)
            or variable in _SIMILAR_VARIABLES
            or variable in known_variables
        ):
            continue
        if is_service_link(variable, value):
            continue
        # Compare the names without their shared prefix, which would inflate the similarity.
        name = variable.upper().removeprefix(VARIABLE_PREFIX)
        suggestion = find_closest_name(name, names, min_similarity=_TYPO_SIMILARITY)
        if suggestion:
            raise Problem(
                "bad_value",
                f"unknown environment variable {variable}; did you mean {names[suggestion]}?",
                field=variable,
                accepted=names[suggestion],
            )


def _parse_settings_file(path: Path) -> dict[str, object]:
    try:
        return parse_toml(read_text(path))
    except OSError as error:
        raise Problem("bad_value", f"cannot read {path}: {error.strerror}", field="--config") from None
    except ValueError as error:
        raise Problem(
            "bad_value",
            f'invalid TOML in {path}: {error}; expected lines such as unhealthy-after = "15s"',
            field="--config",
        ) from None


def read_settings_file(path: Path, keys: Collection[str]) -> dict[str, object]:
    found = _parse_settings_file(path)
    for key in found:
        if key not in keys:
            suggestion = find_closest_name(key.lower().replace("_", "-"), keys)
            hint = (
                f"did you mean {suggestion}?"
                if suggestion
                else f"the valid settings are {', '.join(sorted(keys))}"
            )
            raise Problem(
                "bad_value", f"{path}: unknown setting {key}; {hint}", field=key, accepted=suggestion
            )
    return found


def _read_config_file(
    path: Path, definitions: list[SettingDefinition], *, is_foreign: bool = False
) -> dict[str, Any]:
    keys = {key: item for item in definitions for key in item.keys}
    result: dict[str, Any] = {}
    found = _parse_settings_file(path) if is_foreign else read_settings_file(path, list(keys))
    for key, value in found.items():
        if key not in keys:
            continue
        item = keys[key]
        if item.field in result:
            raise Problem(
                "bad_value",
                f"{path}: {' and '.join(item.keys)} are the same setting; remove one of them",
                field=key,
            )
        try:
            result[item.field] = item.parse_setting_value(value)
        except ValueError as error:
            raise Problem("bad_value", f"{path}: invalid {key} {error}", field=key) from None
    return result


def _make_config_callback(
    definitions: list[SettingDefinition],
) -> Callable[[click.Context, click.Parameter, Path | None], Path | None]:
    variables = [f"{VARIABLE_PREFIX}CONFIG", *(name for item in definitions for name in item.variables)]

    def read(context: click.Context, _: click.Parameter, path: Path | None) -> Path | None:
        try:
            check_environment_variables(os.environ, variables)
            if path is not None:
                context.default_map = _read_config_file(path, definitions)
        except Problem as problem:
            raise click.UsageError(problem.detail) from None
        return path

    return read


def foreign_config_option(
    definitions: list[SettingDefinition], text: str
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a ``--config`` option that reads only these settings from another program's file."""

    def read(context: click.Context, _: click.Parameter, path: Path | None) -> None:
        try:
            if path is not None:
                context.default_map = _read_config_file(path, definitions, is_foreign=True)
        except Problem as problem:
            raise click.UsageError(problem.detail) from None

    return click.option(
        "--config",
        type=option_type(Path),
        envvar=f"{VARIABLE_PREFIX}CONFIG",
        show_envvar=True,
        is_eager=True,
        expose_value=False,
        callback=read,
        help=text,
    )


def _find_value_source(context: click.Context, item: SettingDefinition) -> str:
    """Return the flag, variable or file that supplied a value, or an empty string for a default."""
    match context.get_parameter_source(item.field):
        case ParameterSource.ENVIRONMENT:
            return next(filter(os.environ.get, item.variables), item.variable)
        case ParameterSource.DEFAULT_MAP:
            return str(context.params["config"])
        case ParameterSource.COMMANDLINE:
            return item.flag
        case _:
            return ""


def _describe_value_source(
    context: click.Context, definitions: list[SettingDefinition], problem: Problem
) -> str:
    for item in definitions:
        source = _find_value_source(context, item) if item.flag == problem.field else ""
        if source and source != item.flag:
            return f"{problem.detail} ({item.flag} is set by {source})"
    return problem.detail


def _warn_of_empty_variables(context: click.Context, definitions: list[SettingDefinition]) -> None:
    """Warn about each empty variable whose setting ends up with a value that is not empty.

    An empty variable counts as unset, because templates and Compose files commonly define variables that they
    have no value for. However, the value may also have been lost by mistake.
    """
    for item in definitions:
        source, value = context.get_parameter_source(item.field), context.params[item.field]
        if source in {ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT} or not value:
            continue
        origin = context.params["config"] if source is ParameterSource.DEFAULT_MAP else "its default"
        for name in item.variables:
            if name in os.environ and not os.environ[name].strip():
                click.echo(f"Warning: {name} is empty, so {item.flag} is taken from {origin}", err=True)


def _note_flag(key: str) -> Callable[[click.Context, click.Parameter, bool], None]:
    def note(context: click.Context, _: click.Parameter, value: bool) -> None:  # noqa: FBT001  # click's callback signature
        context.meta[key] = value

    return note


def _report_settings(
    context: click.Context, settings: object, definitions: list[SettingDefinition], *, prints: bool
) -> None:
    if prints:
        sources = {item.field: _find_value_source(context, item) for item in definitions}
        listed = [item for item in definitions if sources[item.field] or not item.meta.hidden]
        click.echo(report.format_settings(settings, listed, sources.__getitem__))
    else:
        click.echo("the settings are valid")


class SettingsCommand(click.Command):
    """A command that groups the options in its help text, if it has any groups."""

    setting_flags: Sequence[str] = ()
    groups: Sequence[OptionGroup] = ()

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not self.groups:
            super().format_options(ctx, formatter)
            return
        show_all = ctx.meta.get(_HELP_ALL_KEY, False)
        help_text.write_options(
            ctx, formatter, setting_flags=self.setting_flags, groups=self.groups, show_all=show_all
        )


def _show_all_help(context: click.Context, _: click.Parameter, value: bool) -> None:  # noqa: FBT001  # click's callback signature
    if value and not context.resilient_parsing:
        context.meta[_HELP_ALL_KEY] = True
        click.echo(context.get_help(), color=context.color)
        context.exit()


def settings_command[S](
    name: str,
    settings: type[S],
    *,
    summary: str,
    version: str,
    groups: Sequence[OptionGroup] = (),
    check_files: Callable[[S], None] | None = None,
) -> Callable[[Callable[[S], None]], SettingsCommand]:
    """Return a decorator that turns a function taking a settings object into a command.

    If a value is invalid, or ``__post_init__`` raises a ``Problem``, the command exits with status 2. The
    error names the flag, variable or key, and describes the accepted values.

    With ``groups``, ``--help`` lists only the common options and ``--help-all`` lists every option.

    ``--check-config`` and ``--print-config`` call ``check_files`` instead of running the program. It must
    read the files that ``__post_init__`` does not, with the code that the program uses, and raise a
    ``Problem`` that names the flag. It must not listen, connect, or write.
    """
    items = list_settings(settings)

    def decorate(run: Callable[[S], None]) -> SettingsCommand:
        @click.command(
            name,
            cls=SettingsCommand,
            help=summary,
            context_settings={"max_content_width": 110, "help_option_names": HELP_OPTIONS},
        )
        @click.version_option(version, prog_name=name)
        @click.pass_context
        def cli(context: click.Context, /, **values: Any) -> None:
            del values["config"]
            _warn_of_empty_variables(context, items)
            only_checks, only_prints = (context.meta.get(key, False) for key in (_CHECKS_KEY, _PRINTS_KEY))
            try:
                chosen = settings(**values)
                if only_checks or only_prints:
                    if check_files is not None:
                        check_files(chosen)
                    _report_settings(context, chosen, items, prints=only_prints)
                    return
            except Problem as problem:
                raise click.UsageError(_describe_value_source(context, items, problem)) from None
            run(chosen)

        cli.groups, cli.setting_flags = groups, [item.flag for item in items if not item.meta.hidden]
        for flag, key, text in (
            ("--check-config", _CHECKS_KEY, "Validate the settings and the files they refer to, then exit."),
            (
                "--print-config",
                _PRINTS_KEY,
                "Print the effective settings and their sources as TOML, then exit.",
            ),
        ):
            # These flags are not settings, so they are stored in context.meta instead of being passed on.
            click.option(flag, is_flag=True, expose_value=False, callback=_note_flag(key), help=text)(cli)
        click.option(
            "--config",
            type=option_type(Path),
            envvar=f"{VARIABLE_PREFIX}CONFIG",
            show_envvar=True,
            is_eager=True,
            callback=_make_config_callback(items),
            help="Read settings from a TOML file. Each key is a flag name without the leading dashes, as in "
            'unhealthy-after = "15s". Flags and environment variables take precedence over the file.',
        )(cli)
        if groups:
            click.option(
                "--help-all",
                is_flag=True,
                is_eager=True,
                expose_value=False,
                callback=_show_all_help,
                help="Show all options in full and exit.",
            )(cli)
        for item in items:
            shown = item.default not in {..., None, ""} and item.default != ()
            text = item.meta.help
            text += f" Must be {item.bounds}." if item.bounds else ""
            text += f" Tuning: {item.meta.formula}" if item.meta.formula else ""
            text += f" Warning: {item.meta.danger}" if item.meta.danger else ""
            default = ",".join(item.default) if shown and isinstance(item.default, tuple) else item.default
            given: dict[str, Any] = {} if default is ... else {"default": default}
            given |= {"is_flag": False, "flag_value": "true", "metavar": ""} if item.meta.switch else {}
            click.option(
                *filter(None, (item.flag, item.meta.also)),
                item.field,
                cls=_SettingOption,
                type=item.click_type,
                envvar=item.variables,
                required=item.default is ...,
                show_default=shown,
                show_envvar=True,
                help=text,
                hidden=item.meta.hidden,
                **given,
            )(cli)
        return cli

    return decorate
