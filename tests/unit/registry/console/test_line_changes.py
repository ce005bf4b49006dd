"""The marks that a diff puts on the changed parts of a line."""

import re

import pytest
from markupsafe import Markup

from rollbook_registry.console.views.config_text import compare_texts


def find_marks(old, new, config_type="text", **options):
    """Return the marked text of each changed line, after checking that marks do not alter the text."""
    marks = []
    for line in compare_texts(old.encode(), new.encode(), config_type, **options):
        if line.html:
            assert isinstance(line.html, Markup)
            assert Markup(re.sub(r"</?(mark|span)[^>]*>", "", str(line.html))).unescape() == line.text
        if line.tone in {"added", "removed"}:
            marks.append([Markup(m).unescape() for m in re.findall(r"<mark>([^<]*)</mark>", str(line.html))])
    return marks


@pytest.mark.parametrize("config_type", ["text", "yaml"])
@pytest.mark.parametrize(
    ("old", "new", "marks"),
    [
        ("url: db:3306/shop?ssl=1", "url: db:3307/shop?ssl=1", [["6"], ["7"]]),
        ("url: db:3306/shop?ssl=1", "url: db:3307/shop?ssl=0", [["6", "1"], ["7", "0"]]),
        ("size: 100", "size: 1000", [[], ["0"]]),
        ("text: a &amp; <b> 字", "text: a &amp; <i> 字", [["b"], ["i"]]),
        ("text: abc", "text: a<script>bc", [[], ["<script>"]]),
        ("a: 1\nport: 1", "a: 1\nport: 1\r", [[], ["\N{SYMBOL FOR CARRIAGE RETURN}"]]),
        ("first", "other line", [[], []]),
    ],
)
def test_only_the_changed_parts_are_marked(old, new, marks, config_type):
    assert find_marks(old + "\n", new + "\n", config_type) == marks


def test_marks_do_not_reveal_where_a_masked_secret_changed():
    old = "password: hunter2\n"
    first, second = (
        compare_texts(old.encode(), new, "yaml") for new in (b"password: hunter3\n", b"password: x\n")
    )
    assert first == second
    assert "hunter" not in "".join(line.html for line in first)
    assert find_marks(old, "password: hunter3\n", "yaml", reveal=True) == [["2"], ["3"]]


@pytest.mark.slow
def test_a_change_in_a_huge_line_is_marked_in_the_part_that_is_shown():
    half = "ab " * 150_000
    assert find_marks(f"{half}1{half}\n", f"{half}22{half}\n") == [["1"], ["22"]]


def test_a_line_with_many_changes_has_a_single_mark():
    same = "x" * 100
    assert [len(marks) for marks in find_marks(f"{same}{' 1' * 99}\n", f"{same}{' 2' * 99}\n")] == [1, 1]
