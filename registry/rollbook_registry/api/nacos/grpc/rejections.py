"""Builds the errors for Nacos gRPC clients, and records them for the metrics and for ``rollbook doctor``."""

from collections.abc import Callable

from rollbook.errors import Problem
from rollbook_common.nacos import messages
from rollbook_common.nacos.messages import ErrorCode
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.grpc.client_state import GrpcPeer
from rollbook_registry.api.nacos.grpc.shared_connections import (
    make_shared_connection_error,
)
lazy from rollbook_registry.transport.grpc.connection import GrpcServerConnection


class Rejections:
    def __init__(self, context: NacosContext, count_refusal: Callable[[str], object]) -> None:
        self.count_refusal = count_refusal
        self._record_rejection = context.metrics.rejections.record_rejection

    def reject_request(self, problem_code: str, code: ErrorCode, text: str) -> messages.ErrorResponse:
        self.count_refusal(problem_code)
        return messages.ErrorResponse(
            result_code=messages.RESULT_FAILED, error_code=code, message=text, success=False
        )

    def reject_second_client(self, transport: GrpcServerConnection, client_ip: str) -> Problem:
        problem = make_shared_connection_error()
        self.count_refusal(problem.code)
        self._record_rejection(problem, client_ip or "unknown address", f"through {transport.peer}")
        return problem

    def record_peer_rejection(self, problem: Problem, peer: GrpcPeer) -> None:
        self._record_rejection(problem, peer.ip, peer.user_agent)
        if peer.pod is not None:
            peer.pod.note_error(problem)
