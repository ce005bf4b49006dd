"""Tests that caches of parsed input stay small when clients send the largest values that are accepted."""

from types import SimpleNamespace

import pytest
from tests.support.programs.retained_memory import measure_retained_mib

from rollbook.model.configs import ConfigKey, make_config_key
from rollbook.model.identifiers import check_service, intern_service_key, parse_instance_key
from rollbook.patterns import matches_wildcards
from rollbook.selector import parse_selector
from rollbook_common.net.browser_origin import is_allowed_host
from rollbook_common.net.http_fast_path import FastPathHead, FastPathRequest
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id
from rollbook_registry.api.nacos.service_names import parse_cluster_filter, parse_service_key
from rollbook_registry.api.serving.fast_path import FastPath
from rollbook_sidecar.proxy.core.request_target import parse_request_target

WIDE = "\U00020000"  # a letter that Python stores in four bytes
WORDS = [chr(0x4E00 + n) for n in range(500)]

# Each case has a function that adds an entry, the number of entries to add, and the limit in MiB.
CASES = {
    "service names": (lambda n: check_service(f"{n}{WIDE * 500}"), 8000, 7),
    "service keys": (lambda n: intern_service_key("a", "b", f"{n}{WIDE * 500}"), 8000, 10),
    "Nacos service keys": (lambda n: parse_service_key(f"{n}{WIDE * 500}"), 8000, 10),
    "instance keys": (lambda n: parse_instance_key(f"10.0.0.1:80:a:{n}{'x' * 8000}"), 2000, 20),
    "configuration keys": (lambda n: make_config_key(f"{n}{WIDE * 250}"), 12_000, 10),
    "selectors": (lambda n: parse_selector(f"k{n} in ({','.join(WORDS)})"), 150, 6),
    "wildcards": (lambda n: matches_wildcards(f"{n}{'*'.join(WORDS[:250])}", "a"), 600, 4),
    "cluster filters": (lambda n: parse_cluster_filter(f"{n},{','.join(WORDS)}"), 200, 6),
    "Host headers": (lambda n: is_allowed_host(b"%d%b" % (n, b"x" * 32_000), ()), 256, 1),
    "proxy targets": (lambda n: parse_request_target("GET", f"/proxy/{n}{'%61' * 500}", "a"), 1000, 1.5),
}
EXPENSIVE = {"Nacos service keys", "configuration keys", "selectors", "Host headers", "proxy targets"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.thorough if name in EXPENSIVE else ()) for name in CASES]
)
def test_large_values_do_not_fill_a_cache(name):
    add_entry, count, limit = CASES[name]
    retained = measure_retained_mib(add_entry, count)
    if retained >= limit:
        # Python occasionally rebuilds its table of interned strings, whose size depends on earlier tests. The
        # new table has room for a second set of keys, whereas an oversized cache would fail again.
        retained = measure_retained_mib(lambda n: add_entry(count + n), count)
    assert retained < limit


@pytest.mark.slow
def test_long_request_lines_do_not_fill_the_cache_of_handlers():
    fast_path = FastPath(
        [],
        None,
        custom=None,
        availability=SimpleNamespace(reason=None),
        count_refusal=None,
        record_rejection=None,
    )

    def request(n):
        fast_path.try_handle_request(FastPathRequest(b"GET /%04000d HTTP/1.1" % n, FastPathHead(0), b"", 0))

    assert measure_retained_mib(request, 2000) < 3


@pytest.mark.slow
def test_configuration_ids_do_not_keep_their_keys_alive():
    assert measure_retained_mib(lambda n: get_config_id(ConfigKey("a", "b", f"{n}{WIDE * 250}")), 2000) < 0.5
