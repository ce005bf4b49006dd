"""Encryption keys for tests."""

import base64
import hashlib

OLD, NEW = (base64.b64encode(hashlib.sha256(name).digest()).decode() for name in (b"old", b"new"))
OLD_ID, NEW_ID = (hashlib.sha256(base64.b64decode(key)).hexdigest()[:8] for key in (OLD, NEW))


def write_keys(directory, *lines):
    """Write a keys file whose name depends on its content, and return its path."""
    text = "".join(f"{line}\n" for line in lines)
    path = directory / f"keys-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    path.write_text(text)
    return path
