"""Decodes the messages of Nacos gRPC clients, within limits on their size."""

from typing import Any, Final

from rollbook.errors import Problem
from rollbook_common.nacos import messages
from rollbook_common.nacos.payload import InvalidPayload, Payload, decode_payload
from rollbook_common.program.pacing import run_paced
from rollbook_registry.api.json_size import MAX_JSON_VALUES
from rollbook_registry.api.nacos import lenient_json

MAX_STREAM_MESSAGE_BYTES: Final = 256 * 1024
"""Size limit for setup requests and acknowledgments, which need no login and are usually below 1 KiB."""

MAX_BATCH_VALUES: Final = 500_000
"""Limit on the JSON values in a batch. It allows for 20,000 instances with ten metadata pairs each."""

_BATCH_REQUESTS: Final = (
    messages.BatchInstanceRequest,
    messages.ConfigBatchListenRequest,
    messages.ConfigFuzzyWatchRequest,
    messages.NamingFuzzyWatchRequest,
)


def decode_stream_message(data: bytes) -> Payload:
    if len(data) > MAX_STREAM_MESSAGE_BYTES:
        raise InvalidPayload(f"a message on the stream must be at most {MAX_STREAM_MESSAGE_BYTES} bytes")
    return decode_payload(data)


def decode_request_body(request: Payload, request_type: type[messages.NacosRequest]) -> Any:
    if not request.body:
        return request_type()
    try:
        return lenient_json.decode_lenient_json(request.body, request_type)
    except Problem as problem:
        raise _hide_content(problem) from None


async def decode_large_body(request: Payload, request_type: type[messages.NacosRequest]) -> Any:
    max_values = MAX_BATCH_VALUES if request_type in _BATCH_REQUESTS else MAX_JSON_VALUES
    try:
        return await run_paced(
            lenient_json.decode_in_steps(request.body, request_type, max_values=max_values)
        )
    except Problem as problem:
        raise _hide_content(problem) from None


def _hide_content(problem: Problem) -> Problem:
    """Replace an error that quotes a configuration's content, which may contain secrets."""
    if problem.field != "content":
        return problem
    return Problem("bad_value", "invalid content: must be a string", field="content", accepted="a string")
