"""Finds the suffix of short Service names, such as ``nacos.staging``, if it is safe from DNS rebinding."""

import os
import re
from pathlib import Path
from typing import Final

from rollbook_common.kubernetes.service_account import SERVICE_ACCOUNT_DIR

RESOLVER_FILE: Final = Path("/etc/resolv.conf")
PUBLIC_SUFFIX_FILE: Final = Path("/usr/share/publicsuffix/public_suffix_list.dat")


def find_private_suffixes() -> set[str]:
    """Return ``.NAMESPACE``, unless the pod's namespace is also a top-level domain, such as ``dev``."""
    names = {
        *re.findall(r"(?m)^search\s+([\w-]+)\.svc\.", _read(RESOLVER_FILE)),
        *_read(SERVICE_ACCOUNT_DIR / "namespace").split(),
        *os.environ.get("POD_NAMESPACE", "").split(),
    }
    if not names or not (public := _read(PUBLIC_SUFFIX_FILE)):
        return set()
    # The public suffix list spells internationalized domains in Unicode, so a name such as "xn--p1ai" would
    # not be found in it and would look safe. Names with a hyphen are therefore skipped. `is_allowed_host`
    # already accepts those that cannot be top-level domains.
    return {
        f".{name}"
        for name in names
        if name.isalnum() and not re.search(rf"(?m)^(?:[^/\s]*\.)?{name}$", public)
    }


def _read(path: Path) -> str:
    try:
        return path.read_text("latin-1")
    except OSError:
        return ""
