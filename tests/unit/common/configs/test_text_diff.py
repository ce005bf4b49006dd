"""Tests the correctness, readability, and speed of unified diffs."""

import difflib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook_common.configs.text_diff import make_unified_diff

LINES = st.sampled_from(["a\n", "b\n", "c\r\n", "\n", "d\u2028\n", "unique\n", "e"])
TEXTS = st.lists(LINES, max_size=20).map("".join)


def diff(old, new):
    return make_unified_diff(old.encode(), new.encode(), old_name="old", new_name="new").decode()


def apply_patch(text, patch):
    """Apply a unified diff, checking that its context and removed lines match the text."""
    left, result, at, mark = re.findall(r"[^\n]*\n|[^\n]+", text), [], 0, ""
    for line in re.findall(r"[^\n]*\n", patch)[2:]:
        if line.startswith("@@"):
            start, length = re.match(r"@@ -(\d+)(?:,(\d+))?", line).groups("1")
            begin = int(start) - (length != "0")
            result += left[at:begin]
            at = begin
            continue
        last, mark, content = mark, line[0], line[1:]
        if mark == "\\":
            if last != "-":
                result[-1] = result[-1].removesuffix("\n")
        elif mark == "+":
            result.append(content)
        else:
            assert left[at].removesuffix("\n") == content.removesuffix("\n")
            result += [left[at]] if mark == " " else []
            at += 1
    return "".join([*result, *left[at:]])


@given(TEXTS, TEXTS)
def test_applying_the_diff_produces_the_new_text(old, new):
    found = diff(old, new)
    assert bool(found) is (old != new)
    assert not found or apply_patch(old, found) == new


@pytest.mark.slow
def test_only_changed_lines_are_shown():
    old = "".join(f"key{n}: {n % 3}\n" for n in range(20_000))
    new = old.replace("key7: 1\n", "key7: 2\n").replace("key19000: 1\n", "")
    found = diff(old, new).splitlines()
    assert [line for line in found if line[0] in "+-"][2:] == ["-key7: 1", "+key7: 2", "-key19000: 1"]
    assert found[2] == "@@ -5,7 +5,7 @@"


def test_many_scattered_changes_are_shown_as_difflib_shows_them():
    old = [f"key{n}: 1\n" for n in range(2000)]
    new = [line.replace(": 1", ": 2") if n % 17 in {0, 7} else line for n, line in enumerate(old)]
    assert diff("".join(old), "".join(new)) == "".join(difflib.unified_diff(old, new, "old", "new"))


def test_missing_final_newline_is_marked():
    assert diff("a\nb", "a\nb\n") == (
        "--- old\n+++ new\n@@ -1,2 +1,2 @@\n a\n-b\n\\ No newline at end of file\n+b\n"
    )


def test_repetitive_content_is_compared_in_bounded_time():
    old = "\n".join("ab"[n * n % 7 % 2] for n in range(100_000))
    assert diff(old, old[1:]).startswith("--- old\n+++ new\n@@ ")
