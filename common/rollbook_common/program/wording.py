"""Helpers for wording messages that people read."""


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Format a count and a noun, such as ``1 record``. Pass ``plural`` if the noun is irregular."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"
