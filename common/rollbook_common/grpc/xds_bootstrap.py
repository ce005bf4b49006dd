"""The parts of the sidecar's xDS support that the webhook and the operator also need."""

import json
from typing import Final

XDS_HOST: Final = "127.0.0.1"

GRPC_PORT_KEY: Final = "grpc-port"
"""The metadata key that names an instance's gRPC port, if that differs from its registered port."""


def make_xds_bootstrap(port: int) -> str:
    """Return the value of ``GRPC_XDS_BOOTSTRAP_CONFIG`` for a sidecar that serves xDS on this port."""
    server = {
        "server_uri": f"{XDS_HOST}:{port}",
        "channel_creds": [{"type": "insecure"}],
        "server_features": ["xds_v3"],
    }
    node = {"id": "rollbook", "locality": {}}  # @grpc/grpc-js-xds requires a locality, even an empty one
    return json.dumps({"xds_servers": [server], "node": node}, separators=(",", ":"))
