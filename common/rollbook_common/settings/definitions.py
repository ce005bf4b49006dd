"""The types that describe a setting or a group of options.

A :class:`SettingDefinition` derives the flag, variable and key from a field's name, and validates values from
all three sources. Programs create these objects through :mod:`rollbook_common.settings.declarations`.
"""

import contextlib
import dataclasses
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource
lazy from click.shell_completion import CompletionItem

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
from rollbook_common.settings.toml_values import TomlForm

VARIABLE_PREFIX: Final = "ROLLBOOK_"


@dataclasses.dataclass(frozen=True, kw_only=True)
class SettingMetadata:
    """The documentation and constraints of a setting.

    Attributes:
        unit: The unit of the value. A float setting with the unit ``s`` is parsed as a duration.
        formula: Advice on choosing a value, shown under the label "Tuning".
        danger: What a poor choice can break, shown under the label "Warning".
        secret: Whether to hide the value in error messages and in the output of ``--print-config``.
        hidden: Whether to omit the setting from the help and the manual, because no operator should change
            it. It is still accepted.
        also: A second spelling of the flag, which applies to the environment variable and the file key too.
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
    hidden: bool = False
    also: str = ""
    toml: TomlForm | None = None
    switch: bool = False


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
    bool | None: click.BOOL,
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
            bool | None: ACCEPTED_BOOLEAN,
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
            bool | None: parse_boolean,
            int: parse_integer,
            float: parse_duration if self.is_duration else parse_number,
            tuple[str, ...]: lambda text: tuple(part.strip() for part in text.split(",") if part.strip()),
        }
        return parsers.get(self.type, str)(text)

    def _convert_typed_value(self, value: object) -> Any:
        match value:
            case bool() if self.type in {bool, bool | None}:
                return value
            # bool is a subclass of int, so the next two cases must tell them apart.
            case int() if self.type in {bool, bool | None}:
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


class OptionGroup(NamedTuple):
    """A titled section of a program's help text.

    Attributes:
        common: Space-separated flags that appear in both ``--help`` and ``--help-all``.
        advanced: Space-separated flags, or patterns such as ``--etcd-*``, that appear only in ``--help-all``.
    """

    title: str
    common: str = ""
    advanced: str = ""

    @property
    def patterns(self) -> list[str]:
        return [*self.common.split(), *self.advanced.split()]
