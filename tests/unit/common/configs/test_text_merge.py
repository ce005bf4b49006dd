"""Merging two edits of the same text."""

import random

import pytest

from rollbook_common.configs.text_merge import merge_texts


@pytest.mark.parametrize(
    ("draft", "published", "merged"),
    [
        ("A b c ", "a b C ", "A b C "),
        ("A b c ", "a B c ", "< A b = a B > c "),
        ("a B c ", "a B c d ", "a B c d "),
        ("a b c", "A b c ", "A b c"),
        ("a c ", "a x b c ", "a < = x b > c "),
        ("a c ", "a b x c ", "a < = b x > c "),
        ("a X c ", "a Y c ", "a < X = Y > c "),
        ("a c ", "a Y c ", "a < = Y > c "),
        ("a b c x ", "a b c y ", "a b c < x = y > "),
        ("X c ", "a y b c ", "< X = a y b > c "),
    ],
)
def test_edits_conflict_if_they_touch(draft, published, merged):
    result = merge_texts(*(text.replace(" ", "\n").encode() for text in ("a b c ", draft, published)))
    short = result.decode().replace("<<<<<<< draft", "<").replace("=======", "=")
    assert short.replace(">>>>>>> published", ">").replace("\n", " ") == merged


@pytest.mark.parametrize("position", range(1, 5))
def test_a_setting_for_a_deleted_route_never_lands_on_another_route(position):
    routes = [
        [b"- id: %b\n" % name, b"  uri: lb://%b\n" % name, b"  filters:\n", b"    - StripPrefix=1\n"]
        for name in (b"orders", b"health", b"stock")
    ]
    base, without_health = b"".join(sum(routes, [])), b"".join(routes[0] + routes[2])  # noqa: RUF017
    routes[1].insert(position, b"  anonymous: true\n")
    edited = b"".join(sum(routes, []))  # noqa: RUF017
    assert b"<<<<<<< draft" in merge_texts(base, edited, without_health)
    assert b"<<<<<<< draft" in merge_texts(base, without_health, edited)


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
