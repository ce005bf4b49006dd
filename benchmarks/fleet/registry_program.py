"""Runs a registry that verifies tokens with a fake Kubernetes API server."""

import os
from typing import Final

from rollbook_registry.app import cli
from rollbook_registry.auth.api_server_client import ApiServerClient

URL_VARIABLE: Final = "FAKE_API_SERVER_URL"


def main() -> None:
    client = ApiServerClient(os.environ[URL_VARIABLE], ssl_context=None, token="registry")
    ApiServerClient.in_cluster = lambda: client  # type: ignore[method-assign]
    cli.main()
