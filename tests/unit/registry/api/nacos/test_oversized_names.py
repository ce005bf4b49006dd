"""Tests that a name of several megabytes is rejected and audited without being copied."""

import tracemalloc

import pytest

from rollbook.errors import Problem
from rollbook.model.identifiers import check_ip
from rollbook_common.nacos import messages
from rollbook_registry.api.nacos.audit_events import audit_grpc_request, track_grpc_request
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT

LONG = "ab." * 1_000_000


@pytest.fixture
def get_peak():
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()


@pytest.mark.parametrize(
    "body",
    [
        messages.ConfigRemoveRequest(data_id=LONG, group=LONG, tenant=LONG),
        messages.InstanceRequest(
            service_name=LONG, instance=messages.GrpcInstance(ip=LONG, cluster_name=LONG)
        ),
    ],
    ids=["configuration", "instance"],
)
async def test_auditing_does_not_copy_oversized_names(body, get_peak):
    name = type(body).__name__
    audit_grpc_request(
        name, body, track_grpc_request(name), identity=ANONYMOUS_CLIENT, address="::1", status=403
    )
    assert get_peak() < len(LONG) / 2


def test_an_oversized_address_is_rejected_without_being_copied(get_peak):
    with pytest.raises(Problem, match="a host name of at most 253 characters"):
        check_ip(LONG)
    assert get_peak() < len(LONG) / 2
