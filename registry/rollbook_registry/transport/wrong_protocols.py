"""Reports clients that start with a protocol that the port does not serve.

Such a client cannot read an error response, so the registry's log is the only place to explain the failure.
Other invalid input is not reported, because port scanners and health checks would fill the log with it.
"""

from collections.abc import Callable
from typing import Final

import structlog

from rollbook_common.program.log_throttle import LogThrottle
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.metrics import TransportMetrics

log = structlog.get_logger("rollbook.connections")

_PROXY_SIGNATURES: Final = (b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n")  # versions 1 and 2
_TLS_SIGNATURE: Final = b"\x16\x03"


class WrongProtocolLog:
    def __init__(self, metrics: TransportMetrics, clock: Callable[[], float]) -> None:
        self._metrics = metrics
        self._throttle = LogThrottle(clock)

    def check_first_bytes(self, data: bytes, port_kind: HttpPortKind, peer: str) -> None:
        """Count and log a connection if it starts with a PROXY header or an unexpected TLS handshake."""
        if data.startswith(_PROXY_SIGNATURES):
            reason = "proxy_protocol"
            advice = "the PROXY protocol is not supported; disable it in the load balancer"
        elif data.startswith(_TLS_SIGNATURE):
            reason = "unexpected_tls"
            advice = "this port does not use TLS; disable TLS in the client, or set --tls-certificate-file"
        else:
            return
        self._metrics.connections_refused.labels(reason).inc()
        if self._throttle.should_log((reason, port_kind)):
            log.warning("wrong_protocol", reason=reason, port=port_kind.value, peer=peer, advice=advice)
