"""Timeouts and retry settings of the SDK. All durations are in seconds.

The SDK reads these values each time it needs them, so a test can override one by assigning to it:
``rollbook.timeouts.CONNECT_TIMEOUT = 0.5``.
"""

CONNECT_TIMEOUT = 5.0
"""Timeout for one connection attempt, from fetching the token to completing the WebSocket handshake."""

MIN_BACKOFF = 0.1
MAX_BACKOFF = 5.0
"""Initial and maximum upper bounds for the random delay between connection attempts."""

NEXT_ADDRESS_DELAY = 0.1
"""Delay before a host's next IP address is tried in parallel (Happy Eyeballs, RFC 8305)."""

ATTEMPTS_PER_ADDRESS = 10
"""Maximum number of TCP connections to try per IP address.

A Kubernetes Service may route a connection to a replica that has just disappeared, so another connection to
the same address can succeed.
"""

WEBSOCKET_CLOSE_TIMEOUT = 1.0

PING_IDLE_SECONDS = 2.0
"""The client sends a ping after receiving nothing from the registry for this long."""

PING_TIMEOUT = 5.0

DEFAULT_HEARTBEAT_INTERVAL = 5.0
"""Heartbeat interval to use until the registry specifies one."""

RELEASE_TIMEOUT = 2.0
"""Default time that :meth:`rollbook.Client.aclose` waits for the registry to release the lease."""

REFUSAL_RETRY_INTERVAL = 10.0
"""Delay before retrying an entry or subscription that the registry first accepted and later rejected.

The actual delay varies randomly between 50% and 150% of this value.
"""

CONFIG_REQUEST_TIMEOUT = 15.0
"""Timeout for an HTTP request that publishes or deletes a configuration."""

SERVICE_PAGE_TIMEOUT = 15.0
"""Timeout for fetching one page of results in :meth:`rollbook.Client.services`."""
