"""Tests for the push acknowledgments that the benchmark subscribers send."""

import json

import pytest
from benchmarks.peers.subscribers import encode_ack

from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload


@pytest.mark.parametrize("request_id", ["1", "63", "1797798006315"])
def test_ack_matches_the_type_and_request_id_of_the_push(request_id):
    body = json.dumps({"requestId": request_id, "serviceInfo": {}}, separators=(",", ":")).encode()
    ack = decode_payload(encode_ack(encode_payload(Payload("NotifySubscriberRequest", body))))
    assert ack.type == "NotifySubscriberResponse"
    assert json.loads(ack.body)["requestId"] == request_id
