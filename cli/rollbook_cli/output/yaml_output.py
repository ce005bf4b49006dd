"""Formats values as YAML."""

from typing import Any

lazy from rollbook_cli.output.yaml_dumper import dump


def format_yaml(value: Any) -> str:
    """Serialize nested dictionaries, lists and scalars as a YAML document."""
    # Invisible characters occur only inside double quotes, where PyYAML leaves some of them unescaped.
    text = dump(value)
    invisible = {each for each in set(text) if not each.isprintable()} - {"\n", "\t"}
    if invisible:
        text = text.translate({ord(each): f"\\U{ord(each):08X}" for each in invisible})
    return text.removesuffix("...\n") if text.endswith("\n...\n") else text
