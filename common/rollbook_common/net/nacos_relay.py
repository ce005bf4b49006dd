"""The protocol with which a sidecar relays its application's Nacos connections to the registry.

For each connection from the application, the sidecar opens a WebSocket to `RELAY_PATH` on the registry,
and authenticates as it does for a session. The subprotocol selects the Nacos API. The messages are:

- A binary message carries the connection's bytes, in either direction.
- An empty binary message from the sidecar means that the application has closed the connection. Without it,
  the registry could not tell the exit of the application from a restart of the sidecar.
- A text message from the sidecar contains its renewed credentials, as the value of ``Authorization``.
"""

from typing import Final

RELAY_PATH: Final = "/relay"

HTTP_SUBPROTOCOL: Final = "rollbook.v1.nacos-http"
GRPC_SUBPROTOCOL: Final = "rollbook.v1.nacos-grpc"

APPLICATION_CLOSED: Final = b""

MAX_CHUNK_BYTES: Final = 64 * 1024
MAX_MESSAGE_BYTES: Final = 2 * MAX_CHUNK_BYTES

RELAY_HOST: Final = "127.0.0.1"
SECOND_RELAY_HOST: Final = "127.0.0.2"
"""An alternative address for host aliases, used if a standalone pod already has one for `RELAY_HOST`."""
RELAY_PORT: Final = 8848
GRPC_PORT_OFFSET: Final = 1000
"""Nacos clients derive their gRPC port from the HTTP port."""
