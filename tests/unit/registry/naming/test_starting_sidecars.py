"""Tests for instance health between a sidecar's start and its first health check of the application."""

from __future__ import annotations

import pytest

from rollbook.model import Entry
from rollbook.model.identifiers import LeaseId
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import LeaseKind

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
