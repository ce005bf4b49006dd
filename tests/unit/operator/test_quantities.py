"""Tests for parsing Kubernetes resource quantities."""

from decimal import Decimal

import pytest

from rollbook_operator.core.quantities import parse_quantity


@pytest.mark.parametrize(
    ("quantity", "value"),
    [
        ("500m", "0.5"),
        (".5", "0.5"),
        (0.5, "0.5"),
        ("+1", "1"),
        ("1k", "1000"),
        ("1e3", "1000"),
        ("2Ki", "2048"),
    ],
)
def test_valid_quantities_are_parsed(quantity, value):
    assert parse_quantity(quantity) == Decimal(value)


@pytest.mark.parametrize(
    "quantity",
    [
        None,
        True,
        "",
        ".",
        "1.2.3",
        "NaN",
        "Infinity",
        "-1",
        "1K",
        "1ki",
        "1MB",
        "1_000",
        " 1",
        "1e3Ki",
        "1e9999999",
    ],
)
def test_invalid_quantities_are_rejected(quantity):
    assert parse_quantity(quantity) is None
