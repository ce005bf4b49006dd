"""Configures PyYAML to write YAML that looks handwritten and has the same meaning in YAML 1.1 and 1.2."""

import re
import sys
from typing import Any, Final

import yaml
from yaml.emitter import ScalarAnalysis

_PLAIN: Final = re.compile(
    r"(?!(?i:true|false|yes|no|on|off|y|n|null)\Z)[A-Za-z/][A-Za-z0-9_./@-]*"  # names and paths
    r"|[0-9]+(?:\.[0-9]+){3}"  # IPv4 addresses
    r"|[0-9]+(?:\.[0-9]+)?(?:ms|s|m|h)"  # durations
)
"""Strings that no parser mistakes for another type. PyYAML alone would leave ``1e3`` and ``0o7`` unquoted."""


def dump(value: Any) -> str:
    return yaml.dump(value, Dumper=_Dumper, allow_unicode=True, sort_keys=False, width=sys.maxsize)


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, _data: Any) -> bool:
        return True

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:  # noqa: ARG002, FBT001, FBT002
        """Indent a list under its key."""
        super().increase_indent(flow, indentless=False)

    def analyze_scalar(self, scalar: str) -> ScalarAnalysis:
        """Allow the style that the representer chose.

        PyYAML would put content with a tab or a trailing space on one line, which makes diffs unreadable.
        """
        return ScalarAnalysis(
            scalar,
            empty=False,
            multiline=False,
            allow_flow_plain=True,
            allow_block_plain=True,
            allow_single_quoted=True,
            allow_double_quoted=True,
            allow_block=True,
        )


def _represent_string(dumper: _Dumper, text: str) -> yaml.ScalarNode:
    style = None if _PLAIN.fullmatch(text) else '"'
    # Parsers infer a block's indentation from its first non-empty line, so that line must start with text.
    is_multiline = "\n" in text and text.lstrip("\n")[:1].strip()
    if is_multiline and text.replace("\n", "").replace("\t", "").isprintable():
        style = "|"
    return dumper.represent_scalar("tag:yaml.org,2002:str", str(text), style)


def _represent_float(dumper: _Dumper, number: float) -> yaml.ScalarNode:
    return dumper.represent_int(int(number)) if number.is_integer() else dumper.represent_float(number)


_Dumper.add_representer(str, _represent_string)
_Dumper.add_multi_representer(str, _represent_string)
_Dumper.add_representer(float, _represent_float)
_Dumper.add_representer(
    dict, lambda dumper, data: dumper.represent_dict({str(k): v for k, v in data.items()})
)
