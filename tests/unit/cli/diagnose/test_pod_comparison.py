"""Tests how ``rollbook diff`` detects and displays drift between pods and registered instances."""

import pytest

from rollbook_cli.diagnose.pod_comparison import (
    CatalogInstance,
    find_drift,
    format_drift_table,
    summarize_pod,
)
from rollbook_common.program.tables import format_table

ANNOTATIONS = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}


def a_pod(
    name="orders-1", *, ready="True", annotations=ANNOTATIONS, phase="Running", ips=("10.0.0.1",), **more
):
    conditions = [{"type": kind, "status": ready} for kind in ("Ready", "ContainersReady")]
    return summarize_pod(
        {
            "metadata": {
                "uid": f"uid-{name}",
                "namespace": "shop",
                "name": name,
                "annotations": annotations,
                **more.pop("metadata", {}),
            },
            "status": {"phase": phase, "podIPs": [{"ip": ip} for ip in ips], "conditions": conditions},
            **more,
        }
    )


def annotated_pod(**annotations):
    return a_pod(
        annotations=ANNOTATIONS | {f"rollbook.io/{key}": value for key, value in annotations.items()}
    )


def an_instance(pod="orders-1", *, address="10.0.0.1:8080", ready=True):
    place = {"namespace": "public", "group": "DEFAULT_GROUP", "service": "orders"}
    return CatalogInstance(
        **place, address=address, ready=ready, healthy=ready, owner=f"uid-{pod}" if pod else ""
    )


@pytest.mark.parametrize(
    ("pods", "catalog", "kinds"),
    [
        ([a_pod()], [an_instance()], []),
        ([a_pod(ready="False")], [an_instance(ready=False)], []),
        ([a_pod()], [], ["missing"]),
        ([a_pod(annotations={})], [], []),
        ([a_pod(annotations={})], [an_instance()], []),
        ([a_pod(ips=())], [], []),
        ([a_pod(phase="Succeeded")], [], []),
        ([a_pod(phase="Succeeded")], [an_instance()], ["left over"]),
        ([a_pod(metadata={"deletionTimestamp": "now"})], [an_instance()], ["left over"]),
        ([], [an_instance()], ["left over"]),
        ([], [an_instance(pod="")], []),
        ([a_pod()], [an_instance(address="10.0.0.2:8080")], ["address"]),
        ([a_pod(ips=("10.0.0.1", "fd00::1"))], [an_instance(address="[fd00::1]:8080")], []),
        ([a_pod()], [an_instance(ready=False)], ["readiness"]),
        ([annotated_pod(service="new", port="http=8080,grpc=9090")], [an_instance()], ["place"]),
        ([annotated_pod(service="new")], [an_instance()], ["place"]),
        ([annotated_pod(port="http=8080,grpc=9090")], [an_instance()], ["place"]),
        (
            [annotated_pod(port="http=8080,grpc=9090")],
            [an_instance(), an_instance(address="10.0.0.1:9090")],
            [],
        ),
        ([annotated_pod(port="nonsense")], [an_instance()], ["place"]),
        ([annotated_pod(group="other")], [an_instance()], ["place"]),
        ([annotated_pod(namespace="other")], [an_instance()], ["place"]),
        ([annotated_pod(namespace="public")], [an_instance()], []),
        (
            [a_pod(), a_pod("b")],
            [an_instance("c"), an_instance("b", ready=False)],
            ["left over", "missing", "readiness"],
        ),
    ],
)
def test_drift_is_found_by_pod(pods, catalog, kinds):
    assert [difference.kind for difference in find_drift(pods, catalog)] == kinds


def test_readiness_ignores_the_rollbook_readiness_gate():
    gated = {"spec": {"readinessGates": [{"conditionType": "rollbook.io/registered"}]}}
    assert a_pod(**gated).state == "ready"
    assert a_pod(ready="False", **gated).state == "not ready"
    more = {
        "spec": {"readinessGates": [*gated["spec"]["readinessGates"], {"conditionType": "example.com/lb"}]}
    }
    assert a_pod(**more).state == "not ready"


def test_drift_table_fits_narrow_terminals():
    name = "orders-with-a-very-long-name-7c9d8b6f4-abcde"
    found = find_drift([a_pod(name)], [an_instance("gone", address="[fd00:1234:5678:9abc::1]:8080")])
    (moved,) = find_drift([annotated_pod(service="new", port="http=8080,grpc=9090")], [an_instance()])
    assert "ready 10.0.0.1, expects new:8080,9090  orders 10.0.0.1:8080 ready" in format_drift_table([moved])
    lines = format_drift_table(found, width=80).splitlines()
    assert max(map(len, lines)) <= 80
    assert lines[0].split() == ["DIFFERENCE", "POD", "KUBERNETES", "REGISTRY"]
    assert lines[1].startswith("stale       uid-gone")
    assert lines[2].startswith("missing     shop/orders-")
    assert "-abcde  ready 10.0.0.1  not registered" in lines[2]
    assert f"shop/{name}" in format_drift_table(found)


def test_table_truncates_the_widest_column():
    rows = [("A", "B"), ("short", "x" * 50)]
    assert format_table(rows, width=30).splitlines()[1] == f"short  {'x' * 11}…{'x' * 11}"
    assert max(map(len, format_table(rows, width=5).splitlines())) == len("short  ") + 12
