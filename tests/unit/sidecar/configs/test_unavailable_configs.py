"""Tests for planning configuration files when a configuration is missing, unknown, or denied."""

import pytest

from rollbook.configs import ConfigVersion
from rollbook.errors import Problem
from rollbook_common.configs.mount_options import parse_config_files
from rollbook_sidecar.configs.core.unavailable_configs import KnownConfig, plan_files

ABSENT = KnownConfig(ConfigVersion())
UNKNOWN = KnownConfig()
REFUSED = KnownConfig(None, Problem("forbidden", "you may not read it"))


def known_config(text, **more):
    return KnownConfig(ConfigVersion(text=text, md5="x", version=1), **more)


def plan(files, written, *, accepts_restored=False, **configs):
    return plan_files(
        parse_config_files(files, "--configs", "public"),
        written,
        lambda key: configs[key.data_id],
        accepts_restored=accepts_restored,
        unreachable_reason="no registry is reachable",
    )


def test_files_match_the_content_byte_for_byte():
    found = plan("a,b=conf/b.yaml", None, a=known_config("1\r\n"), b=known_config("\ufeff2"))
    assert found.contents == {"a": b"1\r\n", "conf/b.yaml": b"\xef\xbb\xbf2"}
    assert not found.missing


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (ABSENT, "configuration public/DEFAULT_GROUP/b does not exist"),
        (UNKNOWN, "public/DEFAULT_GROUP/b: no registry is reachable"),
        (REFUSED, "public/DEFAULT_GROUP/b: you may not read it (forbidden)"),
    ],
)
def test_unavailable_config_without_a_previous_file_is_reported_missing(config, reason):
    assert plan("a,b", None, a=known_config("1"), b=config).missing == [reason]


@pytest.mark.parametrize("config", [ABSENT, UNKNOWN, REFUSED])
def test_existing_file_is_kept_if_its_configuration_is_unavailable(config):
    found = plan("a,b", {"a": b"0", "b": b"2"}, a=known_config("1"), b=config)
    assert (found.contents, found.missing) == ({"a": b"1", "b": b"2"}, [])
    assert found.kept == ([] if config is UNKNOWN else ["b"])


def test_optional_file_is_omitted_if_its_configuration_does_not_exist():
    assert plan("a,b?", None, a=known_config("1"), b=ABSENT).contents == {"a": b"1"}
    assert plan("a,b?", {"a": b"1", "b": b"2"}, a=known_config("1"), b=ABSENT).contents == {"a": b"1"}


def test_optional_file_is_awaited_until_the_registry_confirms_its_absence():
    assert plan("b?", None, b=UNKNOWN).missing
    assert plan("b?", None, b=REFUSED).missing
    # A restarted sidecar does not wait, because the application is already running without the file.
    assert plan("b?", {}, b=UNKNOWN) == ({}, [], [])


def test_content_from_the_disk_cache_never_replaces_a_file():
    """The file may be newer than the cached copy."""
    old = known_config("old", is_restored=True)
    assert plan("a", {"a": b"new"}, a=old, accepts_restored=True).contents == {"a": b"new"}
    assert plan("a", None, a=old).missing
    assert plan("a", None, a=old, accepts_restored=True).contents == {"a": b"old"}
    refused = old._replace(problem=Problem("store_unavailable", "not now"))
    assert plan("a", None, a=refused).contents == {"a": b"old"}
    assert plan("a", {"a": b"new"}, a=refused).contents == {"a": b"new"}


def test_disk_cache_neither_removes_nor_brings_back_an_optional_file():
    deleted, old = ABSENT._replace(is_restored=True), known_config("old", is_restored=True)
    assert plan("a?", {"a": b"new"}, a=deleted, accepts_restored=True) == ({"a": b"new"}, [], [])
    assert plan("a?", {}, a=old, accepts_restored=True) == ({}, [], [])


def test_saved_deletion_lets_the_application_start_only_if_the_registry_is_unavailable():
    deleted = ABSENT._replace(is_restored=True)
    assert plan("a?", None, a=deleted).missing
    assert plan("a?", None, a=deleted, accepts_restored=True) == ({}, [], [])
