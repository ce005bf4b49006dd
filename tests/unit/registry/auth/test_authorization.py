"""Tests for the permissions of each kind of identity."""

from __future__ import annotations

import pytest
from tests.support.registry.catalog import an_entry

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    ANONYMOUS_NACOS_CLIENT,
    UNRESTRICTED_CLIENT,
    ClientIdentity,
    PrivilegedAccounts,
    Role,
    make_identity_from_claims,
    make_identity_from_token_review,
    make_user_identity,
)

POD = ClientIdentity(Role.POD, "shop/default (orders-1)", "u")
OPERATOR = ClientIdentity(Role.OPERATOR, "rollbook/operator", "op")
ACCOUNT = ClientIdentity(Role.ACCOUNT, "shop/default")
USER = make_user_identity("u", admin=False)
ADMIN = make_user_identity("nacos", admin=True)

PRIVILEGED = {OPERATOR, UNRESTRICTED_CLIENT, ADMIN}
NACOS = {USER, ANONYMOUS_NACOS_CLIENT}

ALLOWED = {
    permissions.check_can_open_session: {POD, ACCOUNT} | PRIVILEGED | NACOS,
    permissions.check_can_write: {POD} | PRIVILEGED | NACOS,
    lambda who: permissions.check_is_operator(who, "close pods"): {OPERATOR, UNRESTRICTED_CLIENT},
    lambda who: permissions.check_is_administrator(who, "lay something down"): PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, "u"): {POD} | PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, "v"): PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, ""): PRIVILEGED | NACOS,
    lambda who: permissions.check_can_register_entries(who, [an_entry()], operator=False): PRIVILEGED | NACOS,
    lambda who: permissions.check_can_register_entries(
        who, [an_entry(), an_entry(owner="u")], operator=False
    ): PRIVILEGED,
    lambda who: permissions.check_can_write_record(who, "set a service up"): PRIVILEGED | NACOS,
    lambda who: permissions.check_can_write_record(who, "take an instance offline", "u"): PRIVILEGED,
    permissions.check_can_manage_users: PRIVILEGED,
    lambda who: permissions.check_can_set_password(who, "u"): PRIVILEGED | {USER},
    lambda who: permissions.check_can_set_password(who, "v"): PRIVILEGED,
}


@pytest.mark.parametrize(
    "who",
    [POD, OPERATOR, ACCOUNT, UNRESTRICTED_CLIENT, ANONYMOUS_CLIENT, USER, ANONYMOUS_NACOS_CLIENT, ADMIN],
    ids=lambda who: who.role.value,
)
@pytest.mark.parametrize("rule", range(len(ALLOWED)))
def test_each_role_has_exactly_its_permissions(who, rule):
    check, allowed = list(ALLOWED.items())[rule]
    if who in allowed:
        check(who)
    else:
        with pytest.raises(Problem) as refused:
            check(who)
        assert refused.value.status == (401 if who is ANONYMOUS_CLIENT else 403)


@pytest.mark.parametrize(
    "who", [POD, ACCOUNT, ANONYMOUS_CLIENT, USER, ANONYMOUS_NACOS_CLIENT], ids=lambda who: who.role.value
)
def test_entries_of_operators_can_be_changed_by_operators_and_administrators(who):
    assert not permissions.can_remove_operator_entries(who)
    assert all(permissions.can_remove_operator_entries(identity) for identity in PRIVILEGED)


@pytest.mark.parametrize("who", [USER, ANONYMOUS_NACOS_CLIENT], ids=lambda who: who.role.value)
def test_nacos_client_cannot_change_the_entry_of_a_pod(who):
    with pytest.raises(Problem, match="not allowed to change instances of pod v") as refused:
        permissions.check_can_act_for_owner(who, "v")
    assert (refused.value.field, refused.value.accepted) == (
        "owner",
        "unset, for an instance that does not belong to a pod",
    )


def test_pod_cannot_register_an_instance_of_another_pod():
    with pytest.raises(Problem) as refused:
        permissions.check_can_register_entries(
            POD, [an_entry(owner="u"), an_entry(owner="v")], operator=False
        )
    assert (refused.value.field, refused.value.accepted) == ("owner", "the UID of the client's own pod, u")
    permissions.check_can_register_entries(POD, [an_entry(owner="u")], operator=False)


@pytest.mark.parametrize(
    "fields", [{"ready": True}, {"ready": False}, {"beats_required": True}, {"probed": True}]
)
def test_kubernetes_fields_need_the_lease_of_an_operator(fields):
    for who in (POD, UNRESTRICTED_CLIENT, OPERATOR):
        with pytest.raises(Problem) as refused:
            permissions.check_can_register_entries(
                who, [an_entry(owner="u"), an_entry(owner="u", **fields)], operator=False
            )
        assert refused.value.field == f"entries[1].{next(iter(fields))}"
    permissions.check_can_register_entries(OPERATOR, [an_entry(owner="u", **fields)], operator=True)


CLAIMS = {
    "exp": 99,
    "kubernetes.io": {
        "namespace": "shop",
        "serviceaccount": {"name": "default", "uid": "sa"},
        "pod": {"name": "orders-1", "uid": "u"},
    },
}


def test_token_claims_identify_pod_account_and_operator():
    assert make_identity_from_claims(CLAIMS, PrivilegedAccounts()) == ClientIdentity(
        Role.POD, "shop/default (orders-1)", "u", 99
    )
    assert make_identity_from_claims(CLAIMS, PrivilegedAccounts("shop/default")).role is Role.OPERATOR
    assert make_identity_from_claims(CLAIMS, PrivilegedAccounts("shop/other")).role is Role.POD
    unbound = {"exp": 99, "kubernetes.io": {**CLAIMS["kubernetes.io"], "pod": {}}}
    assert make_identity_from_claims(unbound, PrivilegedAccounts()).role is Role.ACCOUNT
    # A token without an account must not match an unset operator account.
    assert make_identity_from_claims({}, PrivilegedAccounts()).role is Role.ACCOUNT


def test_token_review_yields_the_same_identity_as_token_claims():
    status = {
        "user": {
            "username": "system:serviceaccount:shop:default",
            "extra": {
                "authentication.kubernetes.io/pod-name": ["orders-1"],
                "authentication.kubernetes.io/pod-uid": ["u"],
            },
        }
    }
    expected = make_identity_from_claims(CLAIMS, PrivilegedAccounts())
    assert make_identity_from_token_review(status, expires=99, accounts=PrivilegedAccounts()) == expected
    assert (
        make_identity_from_token_review(status, expires=99, accounts=PrivilegedAccounts("shop/default")).role
        is Role.OPERATOR
    )
    status["user"]["extra"] = None
    assert (
        make_identity_from_token_review(status, expires=99, accounts=PrivilegedAccounts()).role
        is Role.ACCOUNT
    )
    person = {"user": {"username": "jane", "groups": ["system:masters"]}}
    assert (
        make_identity_from_token_review(person, expires=99, accounts=PrivilegedAccounts("shop/default")).role
        is Role.ACCOUNT
    )


def test_administrator_can_write_records_but_cannot_act_as_the_operator():
    admin = make_identity_from_claims(CLAIMS, PrivilegedAccounts("", frozenset({"shop/default"})))
    assert admin.role is Role.ADMINISTRATOR
    permissions.check_is_administrator(admin, "take an instance offline")
    permissions.check_is_administrator(UNRESTRICTED_CLIENT, "take an instance offline")
    permissions.check_can_act_for_owner(admin, "another pod")
    with pytest.raises(Problem, match="only the operator"):
        permissions.check_is_operator(admin, "fence pods")
    pod = make_identity_from_claims(CLAIMS, PrivilegedAccounts())
    with pytest.raises(Problem, match="only administrators can do this") as refused:
        permissions.check_is_administrator(pod, "take an instance offline")
    assert refused.value.status == 403
    with pytest.raises(Problem) as refused:
        permissions.check_is_administrator(ANONYMOUS_CLIENT, "take an instance offline")
    assert refused.value.status == 401


SCOPES = NamespaceRules.parse_rules(
    ["shop=public/orders-*", "shop=public/stock", "*=./*"], "--kubernetes-namespaces"
)


@pytest.mark.parametrize(
    ("kubernetes", "namespace", "service", "allowed"),
    [
        ("shop", "public", "orders-eu", True),
        ("shop", "public", "stock", True),
        ("shop", "public", "payments", False),
        ("pay", "public", "orders-eu", False),
        ("pay", "pay", "anything", True),
        ("shop", "pay", "anything", False),
        ("", "public", "stock", False),
    ],
)
def test_namespace_rules_restrict_where_pods_can_register(kubernetes, namespace, service, allowed):
    def register(who, *, operator, **more):
        entry = an_entry(owner="u", service=service, namespace=namespace, **more)
        permissions.check_can_register_entries(who, [entry], operator=operator, namespace_rules=SCOPES)

    pod = ClientIdentity(Role.POD, f"{kubernetes}/default (x-1)", "u")
    for attempt in (
        lambda: register(pod, operator=False),
        lambda: register(OPERATOR, operator=True, kubernetes=f"{kubernetes}/node-1"),
    ):
        if allowed:
            attempt()
        else:
            with pytest.raises(Problem, match="is not allowed to register in") as caught:
                attempt()
            assert caught.value.code == "forbidden"


def test_pod_cannot_claim_another_kubernetes_namespace():
    with pytest.raises(Problem, match="kubernetes can only be set by the operator"):
        permissions.check_can_register_entries(POD, [an_entry(owner="u", kubernetes="pay")], operator=False)


def test_without_rules_everything_is_allowed_and_rejections_are_explained():
    permissions.check_can_register_entries(POD, [an_entry(owner="u")], operator=False)
    with pytest.raises(Problem) as caught:
        SCOPES.check_registration("shop", ServiceKey("public", "DEFAULT_GROUP", "payments"))
    assert caught.value.accepted == "public/orders-*, public/stock, shop/*"
    rules = NamespaceRules.parse_rules(["a=*/*"], "x")
    with pytest.raises(Problem, match="is not allowed to register in") as caught:
        rules.check_registration("b", ServiceKey("public", "DEFAULT_GROUP", "x"))
    assert "no rule" in caught.value.accepted


@pytest.mark.parametrize(
    ("rules", "kubernetes", "home"),
    [
        ([], "shop", "public"),
        (["*=./*"], "shop", "shop"),
        (["shop=retail/orders-*", "shop=public/*", "*=./*"], "shop", "retail"),
        (["shop=retail/orders-*", "shop=public/*", "*=./*"], "pay", "pay"),
        (["*=*/*", "*=./*"], "shop", "public"),
        (["pay=money/*"], "shop", "public"),
    ],
)
def test_default_namespace_comes_from_the_first_matching_rule(rules, kubernetes, home):
    assert (
        NamespaceRules.parse_rules(rules, "--kubernetes-namespaces").default_registry_namespace(kubernetes)
        == home
    )


@pytest.mark.parametrize("rule", ["shop", "shop=public", "shop=pub lic/x", "Shop=public/x", "shop=public/"])
def test_error_for_invalid_rules_shows_the_expected_format(rule):
    with pytest.raises(Problem, match="KUBERNETES=NAMESPACE/SERVICE"):
        RegistrySettings(kubernetes_namespaces=(rule,))
