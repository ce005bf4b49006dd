"""Reads the service account credentials that Kubernetes mounts into a pod."""

import time
from pathlib import Path
from typing import Final

from rollbook_common.files.text_encoding import read_text

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TOKEN_REFRESH_INTERVAL: Final = 60.0


class TokenFile:
    """A token file that is reloaded at most once a minute to pick up rotated tokens."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._token = ""
        self._read_at = float("-inf")

    def read_token(self) -> str:
        if time.monotonic() - self._read_at > TOKEN_REFRESH_INTERVAL:
            self._token = read_text(self._path).strip()
            self._read_at = time.monotonic()
        return self._token
