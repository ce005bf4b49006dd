"""Omits the instance metadata that looks like a secret, such as Spring Boot Admin's ``user.password``."""

from typing import Any

import msgspec

from rollbook.caches import bounded_cache
from rollbook_common.configs.secret_masking import find_secrets


@bounded_cache(4096)
def _contains_secret(line: str) -> bool:
    return any(find_secrets(line.encode(errors="replace"), "properties"))


def omit_secrets[T](value: T) -> T:
    """Remove secret metadata from a copy of an instance, entry, or override.

    ``value`` can also be a list or a struct that contains such items.
    """
    result: Any = value
    if isinstance(value, list):
        result = [omit_secrets(item) for item in value]
    elif isinstance(value, msgspec.Struct):
        if (metadata := getattr(value, "metadata", None)) is None:
            fields = {name: omit_secrets(field) for name, field in msgspec.structs.asdict(value).items()}
        else:
            kept = {k: v for k, v in metadata.items() if not _contains_secret(f"{k}={v.lstrip()}")}
            fields = {"metadata": kept}
        result = msgspec.structs.replace(value, **fields)
    return result  # type: ignore[no-any-return]
