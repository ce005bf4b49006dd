"""Collects the properties that Nacos would read from Java options, variables, and mounted files."""

import itertools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

lazy import yaml

from rollbook.errors import Problem
from rollbook.parsers.properties_parser import parse_properties
from rollbook_common.files.text_encoding import decode_text

_DIRECTORIES: Final = ("init.d", "conf")
_EXTENSIONS: Final = ("properties", "yml", "yaml")
_LOCATION_KEYS: Final = ("springconfiglocation", "springconfigadditionallocation", "springconfigimport")
_MAX_PLACEHOLDER_DEPTH: Final = 5

_JAVA_VARIABLE: Final = re.compile(r"\w*(?:JAVA|JVM)\w*")
_JAVA_OPTION: Final = re.compile(r"""(?<![^\s"'])(?:-D|--)([\w.-]+)=(\S*)""")
_PLACEHOLDER: Final = re.compile(r"\$\{([^:{}]+)(?::([^{}]*))?\}")


class Property(NamedTuple):
    name: str
    value: str
    source: str = ""
    """The file or the Java variable that contains the property. It is empty for a plain variable."""
    is_fallback: bool = False
    """Whether the value is only the default of a placeholder, as in ``${NACOS_AUTH_ENABLE:false}``."""

    @property
    def key(self) -> str:
        return normalize(self.name)

    @property
    def label(self) -> str:
        return f"{self.name} in {self.source}" if self.source else self.name


def normalize(name: str) -> str:
    """Normalize a name, so that equivalent Spring spellings such as ``a.b-c`` and ``A_BC`` are equal."""
    return re.sub(r"[._-]", "", name).lower()


def read_properties(environment: Mapping[str, str], home: Path, command: str) -> list[Property]:
    """Return the properties in descending order of precedence, or raise a `Problem` for an unreadable source.

    An unreadable source cannot be skipped, because it could turn logins on.
    """
    options = {"the command": command}
    options |= {name: environment[name] for name in sorted(filter(_JAVA_VARIABLE.fullmatch, environment))}
    found = [
        Property(name, value, source)
        for source, text in options.items()
        for name, value in reversed(_JAVA_OPTION.findall(text))
    ]
    if text := environment.get("SPRING_APPLICATION_JSON"):
        found += _parse("SPRING_APPLICATION_JSON", text.expandtabs())
    found += [Property(name, value) for name, value in sorted(environment.items())]
    # A file can activate a profile or import another file, so search again after reading each one.
    visited: set[Path] = set()
    while path := next((each for each in _find_files(found, home) if each not in visited), None):
        visited.add(path)
        source = str(path).removeprefix(f"{home}/")
        try:
            # Decode leniently, because comments are often in a Windows code page.
            text = decode_text(path.read_bytes(), errors="replace")
        except ValueError as error:
            raise Problem("bad_value", f"cannot read {source}: {error}") from None
        found += _parse(source, re.sub(r"\r\n?", "\n", text))
    values = {each.name: each.value for each in reversed(found)}
    return [
        each._replace(
            value=_resolve(each.value, values),
            is_fallback=any(name not in values for name, _ in _PLACEHOLDER.findall(each.value)),
        )
        for each in found
    ]


def _find_files(properties: list[Property], home: Path) -> list[Path]:
    """Return the files that Spring would read, including those of other locations and of active profiles."""

    def list_values(*keys: str) -> list[str]:
        return re.findall(r"""[^\s,;"']+""", " ".join(each.value for each in properties if each.key in keys))

    names = [f"application-{profile}" for profile in (*list_values("springprofilesactive"), "standalone")]
    names += ["custom", "application"]
    paths = []
    for location in (*list_values(*_LOCATION_KEYS, "customsearchlocations"), *_DIRECTORIES):
        path = home / location.removeprefix("optional:").removeprefix("file:")
        paths += [path, *(path / f"{name}.{end}" for name, end in itertools.product(names, _EXTENSIONS))]
    return [path for path in paths if path.is_file()]


def _parse(source: str, text: str) -> list[Property]:
    if source.endswith(".properties"):
        try:
            return [Property(name, value, source) for name, value in parse_properties(text).items()]
        except ValueError as error:
            raise Problem("bad_value", f"cannot read {source}: {error}") from None
    try:
        documents = list(yaml.load_all(text, yaml.BaseLoader))
    except yaml.YAMLError:
        # The parser's message quotes the content, which can contain a password.
        raise Problem("bad_value", f"cannot read {source}: correct its syntax, or remove it") from None
    return [each for document in reversed(documents) for each in _flatten(document, "", source)]


def _flatten(node: object, name: str, source: str) -> Iterator[Property]:
    if isinstance(node, dict):
        for key, child in node.items():
            yield from _flatten(child, f"{name}.{key}" if name else key, source)
    else:
        yield Property(name, str(node), source)


def _resolve(text: str, values: Mapping[str, str]) -> str:
    for _ in range(_MAX_PLACEHOLDER_DEPTH):
        text = _PLACEHOLDER.sub(lambda found: values.get(found[1], found[2] or ""), text)
    return text.strip(" \t\r\n\"'")
