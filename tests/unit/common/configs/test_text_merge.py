"""Merging two edits of the same text."""

from __future__ import annotations

import random

import pytest

from rollbook_common.configs.text_merge import merge_texts


@pytest.mark.parametrize(
    ("draft", "published", "merged"),
    [
        ("A b c ", "a B c ", "A B c "),
        ("a B c ", "a B c d ", "a B c d "),
        ("a b c", "a b c d ", "a b c d"),
        ("a c ", "a x b c ", "a x c "),
        ("a c ", "a b x c ", "a x c "),
        ("a X c ", "a Y c ", "a < X = Y > c "),
        ("a c ", "a Y c ", "a < = Y > c "),
        ("a b c x ", "a b c y ", "a b c < x = y > "),
        ("X c ", "a y b c ", "< X = a y b > c "),
    ],
)
def test_only_edits_of_the_same_lines_conflict(draft, published, merged):
    result = merge_texts(*(text.replace(" ", "\n").encode() for text in ("a b c ", draft, published)))
    short = result.decode().replace("<<<<<<< draft", "<").replace("=======", "=")
    assert short.replace(">>>>>>> published", ">").replace("\n", " ") == merged


def test_no_new_line_is_lost_and_an_unchanged_side_changes_nothing():
    rng = random.Random(1)
    for _ in range(500):
        base = [b"%d" % rng.randrange(6) for _ in range(8)]
        sides = [list(base), list(base)]
        for number in range(4):
            side, start = sides[number % 2], rng.randrange(8)
            side[start : start + rng.randrange(3)] = [b"new%d" % number] * rng.randrange(2)
        old, draft, published = map(b"\n".join, (base, *sides))
        assert merge_texts(old, draft, old) == merge_texts(old, old, draft) == draft
        added = {line for side in sides for line in side if line.startswith(b"new")}
        assert added <= set(merge_texts(old, draft, published).split())
