"""Tests for configuration access control: defaults, roles, and permission changes while subscribed."""

import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.registry.catalog import result_or_error_code
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey, make_config_key
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core import grant_evaluation, role_records
from rollbook_registry.auth.core.config_access import READ, WRITE, ConfigAccess, has_dubbo_name
from rollbook_registry.auth.core.identity import (
    ANONYMOUS_CLIENT,
    ANONYMOUS_NACOS_CLIENT,
    UNRESTRICTED_CLIENT,
    ClientIdentity,
    Role,
    make_user_identity,
)
from rollbook_registry.auth.core.role_records import Grant, RoleChange
from rollbook_registry.auth.core.user_records import ScryptHash, User, UserChange
from rollbook_registry.configs.core.listener import ConfigListener

POD = ClientIdentity(Role.POD, "shop/orders (orders-1)", "uid-1")
ACCOUNT = ClientIdentity(Role.ACCOUNT, "shop/deployer")
USER = make_user_identity("alice", admin=False)
ADMINISTRATOR = make_user_identity("nacos", admin=True)
OPERATOR = ClientIdentity(Role.OPERATOR, "rollbook/operator")

IDENTITIES = {
    "anonymous": ANONYMOUS_CLIENT,
    "nacos": ANONYMOUS_NACOS_CLIENT,
    "local": UNRESTRICTED_CLIENT,
    "account": ACCOUNT,
    "pod": POD,
    "user": USER,
    "administrator": ADMINISTRATOR,
    "operator": OPERATOR,
}

PUBLIC = make_config_key("app.yaml")
OWN = make_config_key("app.yaml", namespace="shop")
OTHER = make_config_key("app.yaml", namespace="stock")


def make_access(records=None, **settings):
    access = ConfigAccess(RegistrySettings(**{"auth": "kubernetes"} | settings))
    access.apply_changes([RoleChange(name, role) for name, role in (records or {}).items()])
    return access


def list_permissions(access, identity):
    """Return the permissions (``rw``, ``r``, ``w`` or ``-``) for PUBLIC, OWN and OTHER, in that order."""
    return " ".join(
        "".join(
            letter for letter, right in (("r", READ), ("w", WRITE)) if access.can_access(identity, key, right)
        )
        or "-"
        for key in (PUBLIC, OWN, OTHER)
    )


ALL, NONE = "rw rw rw", "- - -"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param({}, {"pod": "r r -"}, id="in a cluster"),
        pytest.param({"kubernetes_namespaces": ("shop=stock/*",)}, {"pod": "- - r"}, id="with a rule"),
        pytest.param({"kubernetes_namespaces": ("other=*/*",)}, {"pod": NONE}, id="with a rule for others"),
        pytest.param({"kubernetes_namespaces": ("*=./*",)}, {"pod": "- r -"}, id="with the same names"),
        pytest.param({"auth": "users"}, {"pod": "r r -"}, id="with logins"),
        pytest.param({"auth": "none", "nacos_auth": True}, {"pod": "r r -"}, id="logins for Nacos alone"),
        pytest.param({"auth": "none"}, dict.fromkeys(IDENTITIES, ALL), id="without any identity"),
        pytest.param(
            {"anonymous_configs": "read"}, dict.fromkeys(IDENTITIES, "r r r"), id="open for reading"
        ),
        pytest.param({"anonymous_configs": "write"}, dict.fromkeys(IDENTITIES, ALL), id="open for writing"),
    ],
)
def test_default_permissions_without_roles(settings, expected):
    access = make_access(**settings)
    found = {name: list_permissions(access, identity) for name, identity in IDENTITIES.items()}
    assert found == dict.fromkeys(IDENTITIES, NONE) | expected | {"administrator": ALL, "operator": ALL}


@pytest.mark.parametrize(
    ("subjects", "names"),
    [
        ({"users": ("alice",)}, {"user"}),
        ({"users": ("bob", "shop/orders")}, set()),
        ({"service_accounts": ("shop/deployer",)}, {"account"}),
        ({"service_accounts": ("shop/orders",)}, {"pod"}),
        ({"kubernetes_namespaces": ("shop",)}, {"pod"}),
        ({"kubernetes_namespaces": ("sh*",)}, {"pod"}),
        ({"kubernetes_namespaces": ("stock",)}, set()),
        ({"anonymous": True}, IDENTITIES.keys() - {"administrator", "operator"}),
    ],
)
@pytest.mark.parametrize(("access", "expected"), [("read", "r"), ("write", "rw"), ("write-only", "w")])
def test_role_grants_access_only_to_its_subjects(subjects, names, access, expected):
    # An empty role named "pods" removes the default pod permissions, leaving only the grants under test.
    role = role_records.RoleRecord(**subjects, grants=(Grant(access=access, namespace="stock"),))
    rules = make_access({"pods": role_records.RoleRecord(), "some": role})
    found = {name for name, one in IDENTITIES.items() if list_permissions(rules, one) == f"- - {expected}"}
    assert found == names


@pytest.mark.parametrize(
    ("grant", "matching"),
    [
        ({}, {"app.yaml", "orders.yaml", "orders-db.yaml"}),
        ({"data_id": "orders.yaml"}, {"orders.yaml"}),
        ({"data_id": "orders*"}, {"orders.yaml", "orders-db.yaml"}),
        ({"data_id": "*-db.*"}, {"orders-db.yaml"}),
        ({"group": "web"}, set()),
        ({"group": "*_GROUP", "data_id": "app*"}, {"app.yaml"}),
        ({"namespace": "pub*", "data_id": "app*"}, {"app.yaml"}),
        ({"namespace": "shop"}, set()),
        ({"namespace": "sh*"}, set()),
        ({"group": "web*"}, set()),
        ({"namespace": "."}, set()),
    ],
)
def test_grant_matches_namespace_group_and_data_id_patterns(grant, matching):
    access = make_access(
        {"a": role_records.RoleRecord(users=("alice",), grants=(Grant(access="read", **grant),))}
    )
    names = {"app.yaml", "orders.yaml", "orders-db.yaml"}
    assert {name for name in names if access.can_read(USER, make_config_key(name))} == matching


@pytest.mark.parametrize(
    ("grant", "allowed"),
    [
        (None, []),
        (Grant(access=READ), ["read any"]),
        (Grant(access=WRITE), ["read any", "write any"]),
        (Grant(access=WRITE, namespace="*"), ["read any", "write any", "write unknown"]),
    ],
)
def test_bulk_requests_need_a_suitable_grant(grant, allowed):
    access = make_access(grant and {"a": role_records.RoleRecord(users=("alice",), grants=(grant,))})
    checks = {
        "read any": lambda: access.check_reads_any(USER),
        "write any": lambda: access.check_writes_any(USER),
        "write unknown": lambda: access.check_covers_everything(USER, WRITE, "an unknown configuration"),
    }
    assert [name for name, check in checks.items() if result_or_error_code(check)[1] is None] == allowed


def test_one_matching_pattern_among_several_grants_is_enough():
    grants = tuple(Grant(access=READ, data_id=pattern) for pattern in ("*.yaml", "*.json"))
    access = make_access({"a": role_records.RoleRecord(users=("alice",), grants=grants)})
    assert list_permissions(access, USER) == "r - -"


def test_dot_in_a_grant_matches_the_kubernetes_namespace_of_the_pod():
    role = role_records.RoleRecord(
        kubernetes_namespaces=("*",), grants=(Grant(access="write", namespace="."),)
    )
    access = make_access({"pods": role})
    assert list_permissions(access, POD) == "- rw -"
    assert list_permissions(access, POD._replace(name="stock/stock (stock-1)")) == "- - rw"


def test_errors_distinguish_unauthenticated_from_forbidden():
    access = make_access()
    for identity, code in (
        (ANONYMOUS_CLIENT, "unauthenticated"),
        (USER, "forbidden"),
        (ACCOUNT, "forbidden"),
    ):
        with pytest.raises(Problem) as refused:
            access.check_access(identity, PUBLIC, READ)
        assert refused.value.code == code


def test_denial_is_reported_as_unavailable_until_roles_are_loaded():
    def check_records_known():
        raise Problem("store_unavailable", "not yet")

    access = ConfigAccess(RegistrySettings(auth="kubernetes"), check_records_known=check_records_known)
    access.check_access(POD, PUBLIC, READ)
    # A 403 would make Nacos clients stop using their cached copies.
    with pytest.raises(Problem, match="not yet"):
        access.check_access(POD, OTHER, READ)


def test_demoted_administrator_loses_access_in_existing_sessions():
    access = make_access(auth="users")
    hashed = ScryptHash(n=2, r=1, p=1, salt=b"s" * 16, hash=b"h" * 32)
    for admin, expected in ((True, ALL), (False, NONE), (True, ALL)):
        access.apply_changes([UserChange("nacos", User(password=hashed, series="1", admin=admin))])
        assert list_permissions(access, ADMINISTRATOR) == expected
    access.apply_changes([UserChange("nacos", None)])
    assert list_permissions(access, ADMINISTRATOR) == NONE


class Recorder(ConfigListener):
    def __init__(self, **options):
        super().__init__(**options)
        self.texts = []

    def notify_config(self, key, config):
        self.texts.append(config.content)


async def test_listener_is_not_notified_while_its_access_is_revoked(tmp_path):
    readers = RoleChange("readers", role_records.RoleRecord(users=("alice",), grants=(Grant(access="read"),)))
    async with open_config_center(tmp_path, auth="users") as center:
        await center._record_service.write_records(readers)
        reader, administrator = Recorder(identity=USER), Recorder(identity=ADMINISTRATOR)
        for listener in (reader, administrator, anonymous := Recorder()):
            center.subscriptions.subscribe(listener, KEY, "")
        await center.writer.publish(KEY, b"one", author=ALICE)
        await until(lambda: administrator.texts == reader.texts == [b"one"])

        await center._record_service.write_records(RoleChange("readers", None))
        await center.writer.publish(KEY, b"two", author=ALICE)
        await center.writer.publish(KEY, b"three", author=ALICE)
        await until(lambda: administrator.texts[-1] == b"three")
        assert reader.texts == [b"one"]

        await center._record_service.write_records(readers)
        await until(lambda: reader.texts == [b"one", b"three"])
        assert anonymous.texts == []


@pytest.mark.parametrize(
    ("revision", "expected"),
    [("5417296301", True), ("0123456789abcdef" * 2, True), ("abcdef", False), ("g" * 32, False)],
)
def test_dubbo_go_metadata_is_recognized_by_a_decimal_or_md5_revision(revision, expected):
    assert has_dubbo_name(make_config_key(f"greeter:{revision}")) is expected


def test_all_identities_share_one_limit_on_cached_groups(monkeypatch):
    monkeypatch.setattr(grant_evaluation, "MAX_CACHED_GROUPS", 100)
    access = make_access()

    def read(n):
        pod = ClientIdentity(Role.POD, f"shop/account-{n // 100} (pod)", "uid")
        assert access.can_read(pod, ConfigKey("shop", f"{n:0128}", "app.yaml"))

    assert measure_retained_mib(read, 3000) < 0.4
