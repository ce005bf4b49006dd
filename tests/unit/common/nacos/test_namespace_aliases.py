"""The format and the limits of aliases for Nacos namespaces."""

from urllib.parse import urlencode

import pytest

from rollbook.errors import Problem
from rollbook_common.nacos.namespace_aliases import (
    MAX_POD_ALIAS_LENGTH,
    format_pod_aliases,
    parse_aliases,
    resolve_nacos_namespace,
)
from rollbook_registry.transport.long_urls import MAX_LINE_BYTES


@pytest.mark.parametrize(
    "text", ["dev=prod", "prod=dev/*", "prod/dev=*", "prod/=prod", "Prod/dev=prod", "prod/.=a", "a/b=c\n", ""]
)
def test_an_invalid_alias_names_the_flag_and_the_accepted_form(text):
    with pytest.raises(Problem, match=r"--flag.*KUBERNETES/NACOS=NAMESPACE"):
        parse_aliases([text], "--flag")


def test_the_limit_applies_to_each_kubernetes_namespace():
    uuid = "0b5f3c0e-6a55-4a3b-9d38-5f0f2f6a7c11"
    aliases = parse_aliases([f"team-{number}/{uuid}=." for number in range(500)], "--flag")
    assert format_pod_aliases(aliases, "team-7") == f"team-7/{uuid}=."
    with pytest.raises(Problem, match="for each Kubernetes namespace"):
        parse_aliases([f"*/{uuid}-{number}=." for number in range(500)], "--flag")


def test_the_longest_list_of_aliases_fits_in_a_header():
    aliases = parse_aliases(["*/*=."] * (MAX_POD_ALIAS_LENGTH // 6), "--flag")
    assert (
        len(urlencode({"aliases": format_pod_aliases(aliases, "shop")}, safe="*/,")) < MAX_LINE_BYTES - 1000
    )


def test_a_wildcard_also_covers_a_name_that_rollbook_would_reject():
    aliases = parse_aliases(["*/*=."], "--flag")
    assert resolve_nacos_namespace("@profiles.active@", "shop", aliases).namespace == "shop"
