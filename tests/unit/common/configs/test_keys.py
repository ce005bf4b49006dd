"""Dotted keys in YAML, JSON and properties."""

from __future__ import annotations

import pytest

from rollbook.parsers.findings import ContentError
from rollbook_common.configs.keys import list_settings


@pytest.mark.parametrize(
    ("config_type", "content"),
    [
        ("yaml", "\ufeff# 注释\r\npool:\r\n  max-active: 8\r\nroutes:\r\n- id: a\r\n- {id: b, uri: c}\r\n"),
        ("yaml", "routes: [{uri: c}]\n---\npool.maxActive: 8\nroutes:\n  - id: a\n"),
        ("json", '{"routes": [{"id": "a:"}, {"uri": ["c"]}], "pool": {"max_active": 8}}'),
        ("properties", "routes[0].id=a\n# x=1\nroutes[1].uri : c\npool.max-active 8\n"),
    ],
)
def test_format_order_and_spelling_make_no_difference(config_type, content):
    assert list_settings(content.encode(), config_type).keys() == {
        "pool.maxactive",
        "routes.id",
        "routes.uri",
    }


def test_each_spring_profile_has_its_own_keys():
    content = b"x: 1\n---\nx: 2\nspring.config.activate.on-profile: 'prod'\n---\nspring.profiles.active: a\n"
    assert [name for name, _ in list_settings(content, "yaml").values()] == [
        "x",
        "x (profile prod)",
        "spring.config.activate.on-profile (profile prod)",
        "spring.profiles.active",
    ]


def test_an_alias_repeats_the_keys_of_its_anchor():
    content = b"a: &base {x: {y: 1}}\nb:\n  <<: *base\n  z: 2\nc: *base\n"
    assert list(list_settings(content, "yaml")) == ["a.x.y", "b.x.y", "b.z", "c.x.y"]


@pytest.mark.parametrize(
    ("config_type", "content"),
    [
        ("yaml", "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60))),
        ("json", f'{{"{"k" * 500_000}": {{' + ",".join(f'"{n}": 1' for n in range(40_000)) + "}}"),
    ],
    ids=["aliases", "long parent"],
)
def test_content_with_excessive_keys_is_rejected(config_type, content):
    with pytest.raises(ContentError, match="too many keys"):
        list_settings(content.encode(), config_type)
