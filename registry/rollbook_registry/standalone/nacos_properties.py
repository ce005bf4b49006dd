"""Collects the properties that Nacos would read from Java options, variables, and mounted files."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.parsers.properties_parser import parse_properties
from rollbook_common.files.text_encoding import BYTE_ORDER_MARK, detect_encoding

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

FILES: Final = ("init.d/custom.properties", "conf/application.properties")

_JAVA_VARIABLE: Final = re.compile(r"\w*(?:JAVA|JVM)\w*")
_JAVA_OPTION: Final = re.compile(r"""(?<![^\s"'])(?:-D|--)([\w.-]+)=(\S*)""")
_PLACEHOLDER: Final = re.compile(r"\$\{([^:{}]+)(?::([^{}]*))?\}")


class Property(NamedTuple):
    name: str
    value: str
    source: str = ""
    """The file or the Java variable that contains the property. It is empty for a plain variable."""

    @property
    def key(self) -> str:
        return normalize(self.name)

    @property
    def label(self) -> str:
        return f"{self.name} in {self.source}" if self.source else self.name


def normalize(name: str) -> str:
    """Normalize a name, so that equivalent Spring spellings such as ``a.b-c`` and ``A_BC`` are equal."""
    return re.sub(r"[._-]", "", name).lower()


def read_properties(environment: Mapping[str, str], home: Path) -> Iterator[Property]:
    """Yield the properties in descending order of precedence."""

    def resolve(text: str) -> str:
        return _PLACEHOLDER.sub(lambda m: environment.get(m[1], m[2] or ""), text).strip(" \t\r\n\"'")

    for variable in sorted(filter(_JAVA_VARIABLE.fullmatch, environment)):
        for name, text in reversed(_JAVA_OPTION.findall(environment[variable])):
            yield Property(name, resolve(text), variable)
    for name, text in sorted(environment.items()):
        yield Property(name, resolve(text))
    for file in FILES:
        try:
            data = (home / file).read_bytes()
            content = data.decode(detect_encoding(data), "replace").removeprefix(BYTE_ORDER_MARK)
            entries = parse_properties(content)
        except (OSError, ValueError):
            # The file is missing or unreadable. If it exists, `find_warnings` reports that it is ignored.
            continue
        for name, text in entries.items():
            yield Property(name, resolve(text), file)
