"""Tests for the permissions of each kind of identity."""

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, result_or_error_code

from rollbook.errors import Problem
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import MAX_GROUP_LENGTH, ServiceKey
from rollbook.model.records import (
    NACOS_OVERRIDE_REASON,
    RESOURCE_METADATA_KEY,
    Check,
    Namespace,
    Override,
    PersistentInstance,
    ServiceSettings,
)
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    ANONYMOUS_NACOS_CLIENT,
    UNRESTRICTED_CLIENT,
    ClientIdentity,
    PrivilegedAccounts,
    Role,
    format_record_creator,
    make_identity_from_claims,
    make_identity_from_token_review,
    make_user_identity,
)
from rollbook_registry.auth.core.role_records import Grant, RoleChange, RoleRecord, ServiceGrant, check_role
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.naming.reports.record_creators import describe_override_creator

POD = ClientIdentity(Role.POD, "shop/default (orders-1)", "u")
OPERATOR = ClientIdentity(Role.OPERATOR, "rollbook/operator", "op")
ACCOUNT = ClientIdentity(Role.ACCOUNT, "shop/default")
USER = make_user_identity("u", admin=False)
ADMIN = make_user_identity("nacos", admin=True)
BRIDGE = ClientIdentity(Role.BRIDGE, "rollbook/bridge")

PRIVILEGED = {OPERATOR, UNRESTRICTED_CLIENT, ADMIN}
NACOS = {USER, ANONYMOUS_NACOS_CLIENT}
EVERYONE = {POD, ACCOUNT, BRIDGE, ANONYMOUS_CLIENT} | PRIVILEGED | NACOS

ALLOWED = {
    permissions.check_can_read: EVERYONE - {ANONYMOUS_CLIENT},
    permissions.check_can_open_session: EVERYONE - {ANONYMOUS_CLIENT},
    permissions.check_can_write: {POD, BRIDGE} | PRIVILEGED | NACOS,
    lambda who: permissions.check_is_operator(who, "close pods"): {OPERATOR, UNRESTRICTED_CLIENT},
    lambda who: permissions.check_is_administrator(who, "lay something down"): PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, "u"): {POD} | PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, "v"): PRIVILEGED,
    lambda who: permissions.check_can_act_for_owner(who, ""): PRIVILEGED | NACOS,
    lambda who: permissions.check_can_register_entries(who, [an_entry()], operator=False): {
        BRIDGE,
        *PRIVILEGED,
        *NACOS,
    },
    lambda who: permissions.check_can_register_entries(
        who, [an_entry(), an_entry(owner="u")], operator=False
    ): PRIVILEGED,
    lambda who: permissions.check_can_write_record(who, "set a service up"): PRIVILEGED | NACOS,
    lambda who: permissions.check_can_write_record(who, "take an instance offline", "u"): PRIVILEGED,
    lambda who: permissions.check_can_bridge(who, "report its status"): PRIVILEGED | {BRIDGE},
    lambda who: permissions.check_can_dismiss_outage(who, service_roles=False): PRIVILEGED,
    lambda who: permissions.check_can_dismiss_outage(who, service_roles=True): PRIVILEGED | {USER},
    permissions.check_can_manage_namespaces: PRIVILEGED | {ANONYMOUS_NACOS_CLIENT},
    lambda who: permissions.check_can_manage_namespaces(who, changes_quotas=True): PRIVILEGED,
    permissions.check_can_manage_users: PRIVILEGED,
    lambda who: permissions.check_can_set_password(who, "u"): PRIVILEGED | {USER},
    lambda who: permissions.check_can_set_password(who, "v"): PRIVILEGED,
}


@pytest.mark.parametrize(
    "who",
    [
        POD,
        OPERATOR,
        ACCOUNT,
        UNRESTRICTED_CLIENT,
        ANONYMOUS_CLIENT,
        USER,
        ANONYMOUS_NACOS_CLIENT,
        ADMIN,
        BRIDGE,
    ],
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


def find_allowed(check):
    return {who for who in EVERYONE if result_or_error_code(lambda who=who: check(who))[1] is None}


@pytest.mark.parametrize(
    ("record", "is_protected"),
    [
        (None, False),
        (Namespace(made_by="administrator:nacos"), True),
        (Namespace(made_by="operator:rollbook/operator"), True),
        (Namespace(made_by="user:u", max_services=1), False),
        # Stored records do not always name their creator.
        (Namespace(), False),
        (Namespace(max_services=1), True),
        (Namespace(max_instances=1), True),
        (PersistentInstance(entry=an_entry()), False),
        (PersistentInstance(entry=an_entry(), check=Check()), True),
        (PersistentInstance(entry=an_entry(metadata={RESOURCE_METADATA_KEY: "x"})), True),
        (ServiceSettings(ephemeral=True), False),
        (ServiceSettings(), True),
        (ServiceSettings(ephemeral=True, check=Check()), True),
        (ServiceSettings(ephemeral=True, balancing=Balancing()), True),
        (ServiceSettings(ephemeral=True, metadata={RESOURCE_METADATA_KEY: "x"}), True),
    ],
)
def test_nacos_clients_cannot_change_the_records_of_administrators(record, is_protected):
    allowed = find_allowed(lambda who: permissions.check_can_change_record(who, record))
    assert EVERYONE - allowed == (NACOS if is_protected else set())


@pytest.mark.parametrize(
    ("override", "options", "allowed"),
    [
        (None, {}, EVERYONE),
        (Override(weight=2.0, made_by="administrator:nacos"), {}, set()),
        (Override(weight=2.0, made_by="administrator:nacos"), {"service_roles": True}, {USER}),
        (Override(weight=2.0, made_by="administrator:nacos"), {"only_enabled": True}, {USER}),
        (Override(weight=2.0, made_by="administrator:nacos", reason=NACOS_OVERRIDE_REASON), {}, {USER}),
        (Override(metadata={"a": "b"}, made_by="operator:rollbook/operator"), {}, set()),
        (Override(enabled=False, made_by="administrator:nacos"), {}, {USER}),
        (Override(weight=2.0, made_by="pod:shop/default"), {}, NACOS | {POD}),
        (Override(weight=2.0, made_by="anonymous:10.0.0.7"), {}, NACOS | {POD}),
        (Override(weight=2.0, reason=NACOS_OVERRIDE_REASON), {}, NACOS | {POD}),
    ],
)
def test_author_of_an_override_determines_who_can_change_it(override, options, allowed):
    def check(who):
        permissions.check_can_change_override(who, a_ref(), override, **{"service_roles": False} | options)

    assert find_allowed(check) == allowed | PRIVILEGED


@pytest.mark.parametrize(
    ("made_by", "public", "named"),
    [
        ("user:ann", "a user", "ann"),
        ("anonymous:10.0.0.7", "a Nacos client", "a Nacos client"),
        ("", "an administrator", "an administrator"),
    ],
)
def test_author_of_an_override_is_named_only_on_request(made_by, public, named):
    override = Override(enabled=False, made_by=made_by)
    assert str(describe_override_creator(override)) == public
    assert str(describe_override_creator(override, with_name=True)) == named


def test_external_identity_cannot_set_a_password():
    external = make_user_identity("sso:ann", admin=False)
    with pytest.raises(Problem, match="manage users"):
        permissions.check_can_set_password(external, external.name)


@pytest.mark.parametrize(
    ("who", "creator"),
    [(USER, "user:u"), (ADMIN, "administrator:nacos"), (UNRESTRICTED_CLIENT, "")],
)
def test_record_names_its_creator_unless_authentication_is_off(who, creator):
    assert format_record_creator(who) == creator


@pytest.mark.parametrize(
    ("who", "subject", "is_local_user"),
    [
        (USER, "u", True),
        (POD, "shop/default", False),
        (ClientIdentity(Role.ADMINISTRATOR, "ops/admin"), "ops/admin", False),
        (make_user_identity("sso:Ann Lee", admin=False), "sso:Ann Lee", False),
        (ANONYMOUS_CLIENT, "anonymous", False),
    ],
)
def test_only_users_with_a_password_are_local_and_pods_share_a_subject(who, subject, is_local_user):
    assert (who.subject, who.is_local_user) == (subject, is_local_user)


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
    assert make_identity_from_claims(CLAIMS, PrivilegedAccounts(bridge="shop/default")).role is Role.BRIDGE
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


@pytest.mark.parametrize(
    ("service", "refused"), [("stock", {POD, BRIDGE, ANONYMOUS_NACOS_CLIENT}), ("open", set())]
)
def test_reserved_service_excludes_other_pods_the_bridge_and_anonymous_clients(service, refused):
    rules = NamespaceRules.parse_rules(["pay=public/stock", "*=public/open"], "--kubernetes-namespaces")
    entry = an_entry(service=service)

    def violates(who, entry=entry, *, operator=False):
        return permissions.violates_namespace_rules(who, entry, operator=operator, namespace_rules=rules)

    allowed = find_allowed(
        lambda who: permissions.check_can_register_in_service(who, entry.service_key, rules)
    )
    assert EVERYONE - allowed == refused
    assert set(filter(violates, EVERYONE)) == refused - {ANONYMOUS_NACOS_CLIENT}
    assert not violates(OPERATOR, operator=True)
    pod_entry = an_entry(service=service, owner="u", kubernetes="shop/node-1")
    assert violates(OPERATOR, pod_entry, operator=True) == bool(refused)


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


def make_service_access(roles, *, enforced=True, serves_nacos_http=True, check_records_known=lambda: None):
    settings = RegistrySettings(auth="kubernetes", service_roles=enforced)
    access = ServiceAccess(
        settings, ConfigAccess(settings), check_records_known, serves_nacos_http=serves_nacos_http
    )
    access.apply_changes([RoleChange(name, role) for name, role in roles.items()])
    return access


def grant_to_user(**grants):
    return {"some": RoleRecord(users=(USER.name,), **grants)}


UNLIMITED = PRIVILEGED | {BRIDGE}


@pytest.mark.parametrize(
    ("roles", "readers", "writers"),
    [
        ({}, {POD, ACCOUNT}, {POD}),
        ({"pods": RoleRecord(grants=(Grant(access="read"),))}, {POD, ACCOUNT}, {POD}),
        ({"pods": RoleRecord(service_grants=(ServiceGrant(access="read", service="x"),))}, set(), {POD}),
        (grant_to_user(grants=(Grant(access="write"),)), {POD, ACCOUNT}, {POD}),
        (grant_to_user(grants=(Grant(access="read", services=True),)), {POD, ACCOUNT, USER}, {POD}),
        (grant_to_user(service_grants=(ServiceGrant(access="write-only"),)), {POD, ACCOUNT}, {POD, USER}),
    ],
)
def test_service_roles_decide_who_can_read_and_write_a_service(roles, readers, writers):
    access = make_service_access(roles)
    for make_filter in access.make_filter, access.make_live_filter:
        assert {who for who in EVERYONE if make_filter(who)(ORDERS)} == readers | UNLIMITED
    assert find_allowed(lambda who: access.check_access(who, ORDERS, "write")) == writers | UNLIMITED
    assert EVERYONE - find_allowed(access.authorize_listing) == {ANONYMOUS_CLIENT, ANONYMOUS_NACOS_CLIENT}
    for check in (
        lambda who: access.check_can_write_record(who, ORDERS, "change a service"),
        lambda who: access.check_can_remove(who, ORDERS, "", is_persistent=True),
        lambda who: access.check_can_dismiss_outage(who, ORDERS),
    ):
        assert find_allowed(check) == PRIVILEGED | (writers - {POD})


@pytest.mark.parametrize("serves_nacos_http", [True, False])
def test_without_service_roles_users_change_records_only_if_the_nacos_api_lets_them(serves_nacos_http):
    access = make_service_access({}, enforced=False, serves_nacos_http=serves_nacos_http)
    assert all(
        access.authorize_listing(who)(ORDERS) and access.make_live_filter(who)(ORDERS) for who in EVERYONE
    )
    access.check_can_remove(USER, ORDERS, "", is_persistent=False)
    for check in (
        lambda who: access.check_can_write_record(who, ORDERS, "change a service"),
        lambda who: access.check_can_remove(who, ORDERS, "", is_persistent=True),
    ):
        assert find_allowed(check) == PRIVILEGED | NACOS - (set() if serves_nacos_http else {USER})


def test_role_lets_a_user_change_records_without_the_nacos_api():
    roles = grant_to_user(service_grants=(ServiceGrant(access="write"),))
    access = make_service_access(roles, serves_nacos_http=False)
    allowed = find_allowed(lambda who: access.check_can_write_record(who, ORDERS, "change a service"))
    assert allowed == PRIVILEGED | {USER}


def test_subscriptions_are_rechecked_when_a_role_changes():
    access, codes = make_service_access(grant_to_user(service_grants=(ServiceGrant(access="read"),))), []
    access.change_listeners.append(
        lambda: codes.extend(
            result_or_error_code(lambda who=who: access.check_access(who, ORDERS, "read"))[1]
            for who in (USER, ANONYMOUS_CLIENT)
        )
    )
    access.apply_changes([])
    access.apply_changes([RoleChange("some", None)])
    assert codes == ["forbidden", "unauthenticated"]


def test_services_are_unavailable_instead_of_hidden_until_the_roles_are_loaded():
    def check_records_known():
        raise Problem("store_unavailable", "the roles have not been loaded")

    access = make_service_access({}, check_records_known=check_records_known)
    assert access.make_filter(POD)(ORDERS)
    for check in lambda: access.make_filter(USER), lambda: access.check_access(USER, ORDERS, "read"):
        assert result_or_error_code(check)[1] == "store_unavailable"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"users": ("a b",)}, "users[0]"),
        ({"service_accounts": ("orders",)}, "service_accounts[0]"),
        ({"kubernetes_namespaces": ("Shop",)}, "kubernetes_namespaces[0]"),
        ({"grants": (Grant(access="read", group="a b"),)}, "grants[0].group"),
        ({"grants": (Grant(access="read", group="g" * (MAX_GROUP_LENGTH + 1)),)}, "grants[0].group"),
        ({"service_grants": (ServiceGrant(access="read", namespace="a b"),)}, "service_grants[0].namespace"),
    ],
)
def test_role_with_a_name_that_can_never_match_is_rejected(fields, field):
    check_role(RoleRecord(grants=(Grant(access="read", group="g" * MAX_GROUP_LENGTH),)))
    with pytest.raises(Problem) as refused:
        check_role(RoleRecord(**fields))
    assert refused.value.field == field
