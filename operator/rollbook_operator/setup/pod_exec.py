"""Runs a command in a pod, like ``kubectl exec``."""

import json
from http import HTTPStatus
from typing import Final

from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

# The first byte of each message selects its channel.
_STDOUT, _STDERR, _STATUS = 1, 2, 3
_PROTOCOL: Final = "v4.channel.k8s.io"


async def read_command_output(kube: KubeApi, pod_path: str, container: str, *command: str) -> bytes:
    """Return the complete output of a command, or raise `KubeError` unless it reports success."""
    query = {"container": container, "stdout": "true", "stderr": "true", "command": list(command)}
    channels = {number: bytearray() for number in (_STDOUT, _STDERR, _STATUS)}
    async with (
        kube.create_http_session(on_request=lambda _: None) as http,
        http.ws_connect(f"{kube.base_url}{pod_path}/exec", params=query, protocols=[_PROTOCOL]) as stream,
    ):
        async for message in stream:
            if isinstance(message.data, bytes) and message.data:
                channels[message.data[0]] += message.data[1:]
    if json.loads(channels[_STATUS] or "{}").get("status") != "Success":
        reason = (channels[_STDERR] or channels[_STATUS]).decode(errors="replace")
        raise KubeError(HTTPStatus.INTERNAL_SERVER_ERROR, f"`{' '.join(command)}` failed", reason)
    return bytes(channels[_STDOUT])
