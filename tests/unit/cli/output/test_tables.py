"""Tests for column widths, colors and control characters in CLI tables."""

import sys

import pytest

from rollbook_common.program.tables import format_table, measure_text


def test_columns_are_aligned_by_the_width_of_characters():
    lines = format_table(
        [("NAME", "N"), ("订单服务", "1"), ("cafe\u0301", "2"), ("orders", "3")]
    ).splitlines()
    assert [measure_text(line) for line in lines] == [11, 11, 11, 11]


def test_only_the_widest_cells_are_shortened():
    row = ("orders-7c9d8b6f4-x2x9d.shop.svc", "订" * 20, "healthy")
    lines = format_table([("ID", "NOTE", "STATE"), row], width=50).splitlines()
    assert max(map(measure_text, lines)) <= 50
    assert lines[1].endswith("healthy")
    assert lines[1].count("…") == 2


def test_columns_are_padded_to_their_minimum_widths():
    rows = [("A", "B", "C"), ("x", "long", "z")]
    assert format_table(rows, min_widths=[3, 2, 9]).splitlines() == ["A    B     C", "x    long  z"]


def test_control_characters_become_visible():
    assert format_table([("A",), ("x\x1b[2J\ny",)]).splitlines() == ["A", "x<1B>[2J<0A>y"]


@pytest.mark.parametrize(
    ("variables", "colored"), [({}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)]
)
def test_terminal_output_is_colored_unless_disabled(monkeypatch, variables, colored):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    text = format_table([("STATE", "N"), ("healthy", "1")], width=0)
    assert ("\x1b[" in text) is colored
    assert text.splitlines()[1].endswith("  1") or colored
