"""Tests for instance health between a sidecar's start and its first health check of the application."""

import pytest

from rollbook.model import Entry
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseKind
from rollbook_registry.naming.reports.explanations import explain_with_reasons

SIDECAR, OPERATOR = LeaseId("sidecar"), LeaseId("operator")
ORDERS = Entry(service="orders", ip="10.0.0.1", port=80, owner="uid-1")


def _entry(**more):
    fields = {name: getattr(ORDERS, name) for name in ORDERS.__struct_fields__}
    return Entry(**{**fields, **more})


def _healthy(catalog):
    service = catalog.get_service(ORDERS.service_key)
    return [i.healthy for i in service.instances.values()] if service else []


@pytest.fixture
def catalog():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease(SIDECAR, kind=LeaseKind.SESSION, term=0, holder=object(), now=0.0)
    catalog.registrations.attach_lease(
        OPERATOR, kind=LeaseKind.OPERATOR, term=0, holder=object(), now=0.0, epoch=1
    )
    return catalog


def _operator(catalog, **fields):
    catalog.registrations.register_entries(OPERATOR, [_entry(beats_required=True, **fields)], 1.0)


def test_readiness_probe_determines_health_until_the_first_verdict(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=False, probed=True)
    assert _healthy(catalog) == [False]
    _operator(catalog, ready=True, probed=True)
    assert _healthy(catalog) == [True]


def test_readiness_without_a_probe_does_not_make_an_instance_healthy(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=True, probed=False)
    assert _healthy(catalog) == [False]
    catalog.registrations.renew_lease(SIDECAR, term=1, down=frozenset(), now=2.0)
    assert _healthy(catalog) == [True]


def test_readiness_probe_does_not_override_later_verdicts(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=True, probed=True)
    catalog.registrations.renew_lease(SIDECAR, term=1, down=frozenset(), now=2.0)
    catalog.registrations.renew_lease(SIDECAR, term=1, down=frozenset({ORDERS.ref}), now=3.0)
    assert _healthy(catalog) == [False]
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=False)], 4.0)
    assert _healthy(catalog) == [False]


def test_without_an_operator_an_unproven_application_is_not_alive(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    assert _healthy(catalog) == [False]


def test_a_sidecar_that_falls_silent_before_its_first_verdict_is_not_alive(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=True, probed=True)
    catalog.expiry.expire_leases([SIDECAR], 16.0)
    assert _healthy(catalog) == [False]


CLOSED = "nothing is listening on port 80"


def _report_failure(catalog, now, failure="", closed_ports=()):
    term, down = catalog.get_lease(SIDECAR).term, frozenset({ORDERS.ref})
    catalog.registrations.renew_lease(
        SIDECAR, term=term, down=down, now=now, failure=failure, closed_ports=closed_ports
    )


@pytest.fixture
def ready(catalog):
    """A catalog with a pod that passes its readiness probe, but has never passed its sidecar's check."""
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=True, probed=True)
    return catalog


def test_a_port_that_stays_closed_in_a_ready_pod_is_unhealthy_until_it_opens(ready):
    _report_failure(ready, 6.0, closed_ports=[80])
    assert _healthy(ready) == [False]
    ready.registrations.renew_lease(SIDECAR, term=1, down=frozenset(), now=7.0)
    assert _healthy(ready) == [True]
    # The check has now passed once, so every kind of failure overrules the readiness probe.
    _report_failure(ready, 8.0, "status 503")
    assert _healthy(ready) == [False]


@pytest.mark.parametrize("failure", ["", "Connection refused"])
def test_the_readiness_probe_applies_again_when_the_port_is_no_longer_closed(ready, failure):
    for now in (6.0, 8.0):
        _report_failure(ready, now, closed_ports=[80])
        assert _healthy(ready) == [False]
        _report_failure(ready, now + 1, failure)
        assert _healthy(ready) == [True]


def test_an_explicit_failure_outlasts_a_closed_port(ready):
    _report_failure(ready, 6.0, closed_ports=[80])
    ready.registrations.register_entries(SIDECAR, [_entry(alive=False)], 7.0)
    _report_failure(ready, 8.0, closed_ports=[80])
    _report_failure(ready, 9.0, "Connection refused")
    assert _healthy(ready) == [False]


def test_a_port_stays_closed_while_its_sidecar_reconnects(ready):
    _report_failure(ready, 6.0, closed_ports=[80])
    ready.registrations.attach_lease(SIDECAR, kind=LeaseKind.SESSION, term=1, holder=object(), now=7.0)
    ready.registrations.register_entries(SIDECAR, [_entry(alive=None)], 7.0)
    assert explain_with_reasons(ready, ORDERS.ref, 7.0).response.because.endswith(f"is failing ({CLOSED})")
    _report_failure(ready, 8.0, "Connection refused")
    assert _healthy(ready) == [True]


def test_a_slow_starter_is_healthy_as_soon_as_it_is_ready(catalog):
    catalog.registrations.register_entries(SIDECAR, [_entry(alive=None)], 1.0)
    _operator(catalog, ready=False, probed=True)
    _report_failure(catalog, 100.0, closed_ports=[80])
    ready = _entry(beats_required=True, ready=True, probed=True)
    catalog.registrations.register_entries(OPERATOR, [ready], 101.0)
    assert _healthy(catalog) == [True]
    # This heartbeat contains the result of a check that ran just before the port opened.
    _report_failure(catalog, 101.5, closed_ports=[80])
    assert _healthy(catalog) == [True]


@pytest.mark.parametrize("failure", ["", "Connection refused", "status 404", CLOSED])
def test_the_text_of_a_failure_does_not_overrule_the_readiness_probe(ready, failure):
    _report_failure(ready, 100.0, failure)
    assert _healthy(ready) == [True]


@pytest.mark.parametrize(
    ("closed_ports", "ending"),
    [
        (range(1, 100), f"its health check is failing ({CLOSED})"),
        ([8080], "but its health check has not passed yet (Connection refused)"),
    ],
)
def test_the_explanation_contains_the_failure_of_the_instances_own_port(ready, closed_ports, ending):
    _report_failure(ready, 6.0, "Connection refused", closed_ports)
    assert explain_with_reasons(ready, ORDERS.ref, 6.0).response.because.endswith(ending)
