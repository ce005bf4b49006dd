"""Declarative settings for the server programs.

A program declares its settings as a frozen dataclass whose fields are created by :func:`setting`. Each field
defines a flag (``--unhealthy-after``), an environment variable (``ROLLBOOK_UNHEALTHY_AFTER``) and a key in
the TOML settings file (``unhealthy-after``), in that order of precedence. Validation, help text and the
settings reference are generated from the same declaration, so they cannot drift apart.

Kubernetes injects environment variables, known as service links, for every Service in a pod's namespace. For
a Service named ``rollbook``, they share the prefix of the settings, as in ``ROLLBOOK_PORT``. Service links
are recognized by their name and value together, and ignored.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, get_type_hints

import click
from click.core import ParameterSource

from rollbook.errors import Problem
from rollbook_common.files.text_files import read_text
from rollbook_common.settings.command_group import HELP_OPTIONS
from rollbook_common.settings.parsing import (
    ACCEPTED_BOOLEAN,
    ACCEPTED_DURATION,
    ACCEPTED_INTEGER,
    ACCEPTED_NUMBER,
    parse_boolean,
    parse_duration,
    parse_integer,
    parse_number,
)
from rollbook_common.settings.toml_values import TomlForm, parse_toml

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from click.shell_completion import CompletionItem

VARIABLE_PREFIX: Final = "ROLLBOOK_"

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

S = TypeVar("S")


@dataclasses.dataclass(frozen=True, kw_only=True)
class SettingMetadata:
    """The documentation and constraints of a setting.

    Attributes:
        unit: The unit of the value. A float setting with the unit ``s`` is parsed as a duration.
        formula: Advice on choosing a value, shown under the label "Tuning".
        danger: What a poor choice can break, shown under the label "Warning".
        secret: Whether to hide the value in error messages and in the output of ``--print-config``.
        also: An alias for the flag. It also defines an alias for the environment variable and the file key.
        toml: The TOML types that the settings file accepts in place of the flag's text.
        switch: Whether the flag of a Boolean setting means true when it is given without a value.
    """

    help: str
    unit: str = ""
    formula: str = ""
    danger: str = ""
    choices: tuple[str, ...] = ()
    minimum: float | None = None
    maximum: float | None = None
    secret: bool = False
    also: str = ""
    toml: TomlForm | None = None
    switch: bool = False


def setting(default: Any, help: str, **meta: Any) -> Any:  # noqa: A002  # same name as in click and argparse
    """Declare a setting as a dataclass field; a default of ``...`` makes it required."""
    info = {_METADATA_KEY: SettingMetadata(help=help, **meta)}
    if default is ...:
        return dataclasses.field(metadata=info)
    return dataclasses.field(default=default, metadata=info)


class _SettingParamType(click.ParamType[Any]):
    """Parses values as settings, and uses a built-in click type only for help and shell completion."""

    def __init__(self, definition: SettingDefinition, click_type: click.ParamType[Any]) -> None:
        self.name = "duration" if definition.is_duration else click_type.name
        self._definition = definition
        self._click_type = click_type

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str | None:
        return self._click_type.get_metavar(param, ctx)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        return self._click_type.shell_complete(ctx, param, incomplete)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._definition.parse_setting_value(value)
        except ValueError as error:
            # click.BadParameter would add its own prefix, which differs from Rollbook's other errors.
            raise click.UsageError(_describe_invalid_parameter(param, ctx, error), ctx) from None


def _describe_invalid_parameter(
    param: click.Parameter | None, context: click.Context | None, error: ValueError
) -> str:
    if param is None or context is None:
        return f"invalid value {error}"
    name = next((flag for flag in param.opts if flag.startswith("--")), param.human_readable_name)
    if context.get_parameter_source(param.name or "") is not ParameterSource.ENVIRONMENT:
        return f"invalid {name} {error}"
    variables = [param.envvar] if isinstance(param.envvar, str) else param.envvar or ()
    return f"invalid {name} {error} (set by {next(filter(os.environ.get, variables), 'the environment')})"


_CLICK_TYPES: Final[dict[Any, click.ParamType[Any]]] = {
    int: click.INT,
    float: click.FLOAT,
    bool: click.BOOL,
    Path: click.Path(),
    Path | None: click.Path(),
}


@dataclasses.dataclass(frozen=True)
class SettingDefinition:
    """One field of a settings class, with its external names and its parser."""

    field: str
    type: Any
    default: Any
    meta: SettingMetadata

    @property
    def flag(self) -> str:
        return f"--{self.field.replace('_', '-')}"

    @property
    def key(self) -> str:
        return self.field.replace("_", "-")

    @property
    def variable(self) -> str:
        return f"{VARIABLE_PREFIX}{self.field.upper()}"

    @property
    def keys(self) -> list[str]:
        return [self.key, *filter(None, [self.meta.also.removeprefix("--")])]

    @property
    def variables(self) -> list[str]:
        return [f"{VARIABLE_PREFIX}{key.replace('-', '_').upper()}" for key in self.keys]

    @property
    def is_duration(self) -> bool:
        return self.type is float and self.meta.unit == "s"

    @property
    def is_path(self) -> bool:
        return self.type in {Path, Path | None}

    @property
    def accepted_values(self) -> str:
        if self.is_path:
            return "a string that contains a path; omit the setting instead of leaving it empty"
        if self.meta.choices:
            *others, last = self.meta.choices
            return f"{', '.join(others)} or {last}"
        number = ACCEPTED_DURATION if self.is_duration else ACCEPTED_NUMBER
        bounds = self.bounds and f" ({self.bounds})"
        named: dict[Any, str] = {
            bool: ACCEPTED_BOOLEAN,
            int: ACCEPTED_INTEGER + (f" {self.bounds}" if self.bounds.startswith("between") else bounds),
            float: number + bounds,
            tuple[str, ...]: "a list of strings",
        }
        return named.get(self.type, "a string")

    @property
    def bounds(self) -> str:
        low, high, unit = self.meta.minimum, self.meta.maximum, self.meta.unit
        unit = unit and f" {unit}"
        if low is None:
            return ""
        return f"at least {low:.15g}{unit}" if high is None else f"between {low:.15g} and {high:.15g}{unit}"

    @property
    def click_type(self) -> click.ParamType[Any]:
        shown = (
            click.Choice(self.meta.choices)
            if self.meta.choices
            else _CLICK_TYPES.get(self.type, click.STRING)
        )
        return _SettingParamType(self, shown)

    def parse_setting_value(self, value: object) -> Any:
        """Parse and validate a string, or a typed value from the settings file.

        Raises:
            ValueError: The value is invalid. The message is meant to follow ``invalid NAME``.
        """
        low, high = self.meta.minimum, self.meta.maximum
        is_native = isinstance(value, str) or (isinstance(value, list | tuple) and self.type is not str)
        form = None if is_native else self.meta.toml
        with contextlib.suppress(ValueError, OverflowError, RecursionError):
            given = value if form is None else form.convert(value)
            found = (
                self._parse_setting_text(given)
                if isinstance(given, str)
                else self._convert_typed_value(given)
            )
            # Comparisons with NaN are false, so any bound rejects it.
            if (low is None or found >= low) and (high is None or found <= high):
                return found
        shown = "(not shown)" if self.meta.secret else repr(value)
        raise ValueError(f"{shown}: must be {self.accepted_values if form is None else form.accepted}")

    def _parse_setting_text(self, text: str) -> Any:
        if self.is_path:
            # Path("") is the current directory. Treating an empty path as unset is no safer, because a
            # shell variable that is empty by mistake could then turn off TLS.
            if not text.strip() or "\0" in text:
                raise ValueError
            return Path(text)
        # An environment file written on Windows leaves a carriage return at the end of each value.
        text = text.strip()
        if self.meta.choices:
            choices = {choice.lower(): choice for choice in self.meta.choices}
            # File modes are commonly written as 0640 or 0o640.
            text = re.sub(r"^0o?(?=[0-7]{3}$)", "", text)
            if text.lower() not in choices:
                raise ValueError
            return choices[text.lower()]
        parsers: dict[Any, Callable[[str], Any]] = {
            bool: parse_boolean,
            int: parse_integer,
            float: parse_duration if self.is_duration else parse_number,
            tuple[str, ...]: lambda text: tuple(part.strip() for part in text.split(",") if part.strip()),
        }
        return parsers.get(self.type, str)(text)

    def _convert_typed_value(self, value: object) -> Any:
        match value:
            case bool() if self.type is bool:
                return value
            # bool is a subclass of int, so the next two cases must tell them apart.
            case int() if self.type is bool:
                return parse_boolean(str(value))
            case int() if self.type in {int, float} and not isinstance(value, bool):
                return self.type(value)
            case float() if self.type is float:
                return float(value)
            case list() | tuple() if self.type == tuple[str, ...] and all(isinstance(v, str) for v in value):
                return tuple(item.strip() for item in value if item.strip())
            case Path():
                return value
            case _:
                raise ValueError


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
    import difflib  # noqa: PLC0415  # rarely needed, so a lazy import saves memory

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
        suggestion = find_closest_name(
            variable.upper().removeprefix(VARIABLE_PREFIX), names, min_similarity=_TYPO_SIMILARITY
        )
        if suggestion:
            raise Problem(
                "bad_value",
                f"unknown environment variable {variable}; did you mean {names[suggestion]}?",
                field=variable,
                accepted=names[suggestion],
            )


def read_settings_file(path: Path, keys: Collection[str]) -> dict[str, object]:
    try:
        found = parse_toml(read_text(path))
    except OSError as error:
        raise Problem("bad_value", f"cannot read {path}: {error.strerror}", field="--config") from None
    except ValueError as error:
        raise Problem(
            "bad_value",
            f'invalid TOML in {path}: {error}; expected lines such as unhealthy-after = "15s"',
            field="--config",
        ) from None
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


def _read_config_file(path: Path, definitions: list[SettingDefinition]) -> dict[str, Any]:
    keys = {key: item for item in definitions for key in item.keys}
    result: dict[str, Any] = {}
    for key, value in read_settings_file(path, list(keys)).items():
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
    from rollbook_common.settings import report  # noqa: PLC0415  # not needed by a running server

    report.check_files(settings, definitions)
    if prints:
        sources = {item.field: _find_value_source(context, item) for item in definitions}
        click.echo(report.format_settings(settings, definitions, sources.__getitem__))
    else:
        click.echo("the settings are valid")


class OptionGroup(NamedTuple):
    """A titled section of a program's help text.

    Attributes:
        title: The heading of the section.
        common: Space-separated flags that appear in both ``--help`` and ``--help-all``.
        advanced: Space-separated flags, or patterns such as ``--etcd-*``, that appear only in ``--help-all``.
    """

    title: str
    common: str = ""
    advanced: str = ""

    @property
    def patterns(self) -> list[str]:
        return [*self.common.split(), *self.advanced.split()]


class SettingsCommand(click.Command):
    """A command that groups the options in its help text, if it has any groups."""

    setting_flags: Sequence[str] = ()
    groups: Sequence[OptionGroup] = ()

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not self.groups:
            super().format_options(ctx, formatter)
            return
        from rollbook_common.settings import help_text  # noqa: PLC0415  # not needed by a running server

        show_all = ctx.meta.get(_HELP_ALL_KEY, False)
        help_text.write_options(
            ctx, formatter, setting_flags=self.setting_flags, groups=self.groups, show_all=show_all
        )


def _show_all_help(context: click.Context, _: click.Parameter, value: bool) -> None:  # noqa: FBT001  # click's callback signature
    if value and not context.resilient_parsing:
        context.meta[_HELP_ALL_KEY] = True
        click.echo(context.get_help(), color=context.color)
        context.exit()


def settings_command(
    name: str, settings: type[S], *, summary: str, version: str, groups: Sequence[OptionGroup] = ()
) -> Callable[[Callable[[S], None]], SettingsCommand]:
    """Return a decorator that turns a function taking a settings object into a command.

    If a value is invalid, or ``__post_init__`` raises a ``Problem``, the command exits with status 2. The
    error names the flag, variable or key, and describes the accepted values.

    With ``groups``, ``--help`` lists only the common options and ``--help-all`` lists every option.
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
                    _report_settings(context, chosen, items, prints=only_prints)
                    return
            except Problem as problem:
                raise click.UsageError(_describe_value_source(context, items, problem)) from None
            run(chosen)

        cli.groups, cli.setting_flags = groups, [item.flag for item in items]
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
                **given,
            )(cli)
        return cli

    return decorate
