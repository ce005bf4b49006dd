"""Specs, selectors, conflicts, records and conditions of custom resources."""

import datetime as dt
from pathlib import Path

import pytest
import yaml

from rollbook.errors import Problem
from rollbook.model import Entry, Instance, identifiers, limits
from rollbook.model.balancing_settings import MAX_STRATEGY_NAME_LENGTH, Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import (
    MAX_CHECK_PATH_LENGTH,
    MAX_CHECK_THRESHOLD,
    RESOURCE_METADATA_KEY,
    Check,
    PersistentInstance,
    ServiceSettings,
)
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.pods import FROM_ZONE_KEY
from rollbook_operator.core import desired_state
from rollbook_operator.core.resource_kinds import ResourceKind, ResourceName
from rollbook_operator.core.service_registrations import (
    RegistrationCounts,
    ServiceRegistrations,
    count_pods,
    format_selector,
    matches_selector,
)
from rollbook_operator.custom_resources.core import conditions, record_ownership, specs
from rollbook_operator.custom_resources.record_sync import RecordReconciler
from rollbook_operator.registry_client import RegistryRecords

CRDS = Path(__file__).parents[4] / "charts/rollbook/files/crds"
NOW = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC)


def resource(name="a", *, where="shop", age=0, status=None, **spec):
    metadata = {
        "name": name,
        "namespace": where,
        "uid": f"uid-{name}",
        "creationTimestamp": f"2026-01-01T00:00:{age:02}Z",
        "generation": 1,
    }
    return {"metadata": metadata, "spec": spec, **({"status": status} if status else {})}


def external(name="a", **spec):
    return resource(name, **{"service": "db", "ip": "10.0.0.1", "port": 5432, **spec})


def registration(name="a", *, labels=None, **spec):
    return resource(name, selector={"matchLabels": labels or {"app": "web"}}, **{"service": "web", **spec})


def schema(kind: ResourceKind) -> dict:
    crd = yaml.safe_load((CRDS / f"{kind.value}.yaml").read_text())
    return crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]


# --- specs -----------------------------------------------------------------------------------------------


def test_external_instance_becomes_a_persistent_instance():
    definition = specs.parse_external_instance(
        external(
            metadata={"role": "main"},
            weight=2,
            cluster="eu",
            check={"type": "http", "path": "/up", "interval": "10s", "timeout": "500ms"},
        )
    )
    entry = definition.entry
    assert (entry.service, entry.ip, entry.port, entry.cluster, entry.weight) == (
        "db",
        "10.0.0.1",
        5432,
        "eu",
        2.0,
    )
    assert (entry.ephemeral, entry.metadata) == (False, {"role": "main", RESOURCE_METADATA_KEY: "shop/a"})
    assert definition.check == Check(type="http", path="/up", interval=10.0, timeout=0.5)
    assert specs.parse_external_instance(external()).check is None


def test_service_policy_becomes_service_settings():
    key, settings = specs.parse_service_policy(
        resource(
            service="orders",
            namespace="prod",
            protectThreshold=1,
            balancing={"strategy": "random", "preferZone": 0.5, "slowStart": "30s"},
        )
    )
    assert key == ServiceKey("prod", "DEFAULT_GROUP", "orders")
    assert settings == ServiceSettings(
        protect_threshold=1.0,
        metadata={RESOURCE_METADATA_KEY: "shop/a"},
        balancing=Balancing(strategy="random", prefer_zone=0.5, slow_start=30.0),
    )


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"ip": "10.0.0.300"}, "spec.ip"),
        ({"check": {"interval": "1s", "timeout": "2s"}}, "spec.check.timeout"),
        ({"check": {"interval": "soon"}}, "spec.check.interval"),
        ({"check": {"grpc": True}}, "spec.check.grpc"),
        ({"metadata": {"preserved.ip.delete.timeout": "x"}}, "spec.metadata.preserved.ip.delete.timeout"),
    ],
)
def test_invalid_spec_names_the_field(spec, field):
    with pytest.raises(Problem) as caught:
        specs.parse_external_instance(external(**spec))
    assert caught.value.field == field


@pytest.mark.slow
def test_crd_limits_match_the_registry_limits():
    for kind in ResourceKind:
        fields = schema(kind)
        assert fields["service"]["maxLength"] == identifiers.MAX_NAME_LENGTH
        assert (
            fields["namespace"]["maxLength"]
            == fields["group"]["maxLength"]
            == identifiers.MAX_NAMESPACE_LENGTH
        )
        assert "default" not in fields["namespace"], "the operator chooses the default namespace"
        assert fields["group"]["default"] == identifiers.DEFAULT_GROUP
        assert fields["metadata"]["maxProperties"] == limits.MAX_METADATA_PAIRS
        assert fields["metadata"]["additionalProperties"]["maxLength"] == limits.MAX_METADATA_BYTES
        for name, regex in (
            ("namespace", identifiers.NAMESPACE_REGEX),
            ("group", identifiers.GROUP_REGEX),
            ("cluster", identifiers.CLUSTER_REGEX),
        ):
            if name in fields:
                assert fields[name]["x-kubernetes-validations"][0]["rule"] == f"self.matches('^{regex}$')"
        if "weight" in fields:
            assert fields["weight"]["maximum"] == limits.MAX_WEIGHT
            assert fields["cluster"]["maxLength"] == identifiers.MAX_CLUSTER_LENGTH
    fields = schema(ResourceKind.EXTERNAL)
    assert fields["port"]["maximum"] == identifiers.MAX_PORT
    assert fields["ip"]["maxLength"] == identifiers.MAX_HOST_LENGTH + len(".")
    balancing = schema(ResourceKind.POLICY)["balancing"]["properties"]
    assert balancing["strategy"]["maxLength"] == MAX_STRATEGY_NAME_LENGTH


@pytest.mark.parametrize("kind", [ResourceKind.EXTERNAL, ResourceKind.POLICY])
def test_schema_defaults_of_checks_match_the_registry(kind):
    fields = schema(kind)["check"]["properties"]
    defaults = {name: field["default"] for name, field in fields.items() if "default" in field}
    made = specs.parse_external_instance(external(check=defaults)).check
    assert made == Check()
    assert fields["path"]["maxLength"] == MAX_CHECK_PATH_LENGTH
    assert fields["failures"]["maximum"] == fields["successes"]["maximum"] == MAX_CHECK_THRESHOLD


# --- selectors -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("selector", "text", "chosen"),
    [
        ({}, "", []),
        ({"matchLabels": {"app": "web"}}, "app=web", ["web", "both"]),
        ({"matchExpressions": [{"key": "app", "operator": "In", "values": ["web", "db"]}]}, "app in (web,db)",
         ["web", "db", "both"]),
        ({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}, "app notin (web)",
         ["db", "none"]),
        ({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}, "tier", ["both"]),
        ({"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}], "matchLabels": {"app": "web"}},
         "app=web,!tier", ["web"]),
    ],
)  # fmt: skip
def test_selectors_match_as_in_kubernetes(selector, text, chosen):
    pods = {"web": {"app": "web"}, "db": {"app": "db"}, "both": {"app": "web", "tier": "x"}, "none": {}}
    assert [name for name, labels in pods.items() if matches_selector(selector, labels)] == chosen
    assert format_selector(selector) == text


# --- registrations ---------------------------------------------------------------------------------------


def evaluate(registrations, pod):
    selection = registrations.select_for(pod["metadata"])
    return desired_state.compute_desired_state(pod, "zone-a", selection=selection)


def count(registrations, pod, refusal=""):
    selection = registrations.select_for(pod["metadata"])
    if selection is None:
        return {}
    return count_pods([(selection.describe_result(evaluate(registrations, pod)), refusal)])


@pytest.fixture
def web(pod):
    return lambda name="web-1", **annotations: pod(
        name,
        labels={"app": "web"},
        annotations={f"rollbook.io/{key}": value for key, value in annotations.items()},
    )


def test_registration_registers_a_pod_without_annotations(web):
    registrations = ServiceRegistrations()
    assert evaluate(registrations, web()).reason == "not_asked_for"
    registrations.add_registration(
        registration(
            ports=[{"name": "http", "port": "http"}, {"name": "admin", "port": 9090}],
            weight=3,
            namespace="public",
            metadata={"version": "2"},
        )
    )
    wanted = evaluate(registrations, web())
    assert [(e.service, e.port, e.weight, e.metadata) for e in wanted.entries] == [
        ("web", 8080, 3.0, {"version": "2", "port-name": "http", FROM_ZONE_KEY: "true"}),
        ("web", 9090, 3.0, {"version": "2", "port-name": "admin", FROM_ZONE_KEY: "true"}),
    ]
    assert wanted.uses_rollbook
    assert count(registrations, web())[ResourceName("shop", "a")].registered == 1
    registrations.remove_registration(ResourceName("shop", "a"))
    assert evaluate(registrations, web()).entries == ()
    assert count(registrations, web()) == {}


def test_registration_selects_pods_of_its_namespace(web):
    registrations = ServiceRegistrations()
    registrations.add_registration(registration())
    registrations.add_registration(registration("b") | {"metadata": resource("b", where="other")["metadata"]})
    assert registrations.find_registrations(web()["metadata"]) == (ResourceName("shop", "a"),)


def test_oldest_registration_wins(web):
    registrations = ServiceRegistrations()
    for name, age, service in (("new", 9, "new"), ("old", 1, "old"), ("also-old", 1, "also")):
        registrations.add_registration(
            resource(name, age=age, selector={"matchLabels": {"app": "web"}}, service=service)
        )
    assert [e.service for e in evaluate(registrations, web()).entries] == ["also"]
    tally = count(registrations, web())
    assert tally[ResourceName("shop", "also-old")].registered == 1
    assert (
        tally[ResourceName("shop", "old")].taken_by_older
        == tally[ResourceName("shop", "new")].taken_by_older
        == {ResourceName("shop", "also-old"): 1}
    )


def test_annotations_override_the_registration(web):
    registrations = ServiceRegistrations()
    registrations.add_registration(registration(weight=3, cluster="eu"))
    (entry,) = evaluate(registrations, web(weight="7")).entries
    assert (entry.service, entry.weight, entry.cluster) == ("web", 7.0, "eu")
    (entry,) = evaluate(registrations, web(register="true", service="own")).entries
    assert (entry.service, entry.weight, entry.cluster) == ("own", 1.0, "zone-a")
    counts = count(registrations, web(register="true", service="own"))
    assert counts[ResourceName("shop", "a")].annotated == ["web-1"]


def test_pod_that_opts_out_is_not_a_conflict(web):
    registrations = ServiceRegistrations()
    registrations.add_registration(registration())
    assert evaluate(registrations, web(register="false")).entries == ()
    assert count(registrations, web(register="false")) == {}


def test_error_is_attributed_to_the_spec_field_or_the_annotation(web):
    registrations = ServiceRegistrations()
    registrations.add_registration(registration(ports=[{"port": "grpc"}]))
    (problem,) = evaluate(registrations, web()).problems
    assert str(problem).startswith(
        "invalid spec.ports 'grpc' in ServiceRegistration shop/a: must be a port number"
    )
    assert count(registrations, web())[ResourceName("shop", "a")].invalid == {"web-1": str(problem)}
    (problem,) = evaluate(registrations, web(port="smtp")).problems
    assert str(problem).startswith("invalid annotation rollbook.io/port 'smtp'")


def test_rejected_pod_is_counted_as_invalid(web):
    registrations = ServiceRegistrations()
    registrations.add_registration(registration())
    assert count(registrations, web(), "full")[ResourceName("shop", "a")].invalid == {"web-1": "full"}


# --- ownership of records --------------------------------------------------------------------------------


def test_oldest_resource_wins_a_contested_record():
    new, old = external("new", weight=2), external("old", weight=1)
    new["metadata"]["creationTimestamp"] = "2027-01-01T00:00:00Z"
    found = record_ownership.resolve_claims(
        [new, external("other", port=1), old], record_ownership.claim_external_instance
    )
    assert [d.entry.metadata[RESOURCE_METADATA_KEY] for d in found.desired.values()] == [
        "shop/old",
        "shop/other",
    ]
    assert found.conflicts == {ResourceName("shop", "new"): old}
    broken = {**external("broken"), "spec": {"service": "db"}}
    assert (
        record_ownership.resolve_claims([broken], record_ownership.claim_external_instance)
        .invalid[ResourceName("shop", "broken")]
        .code
        == "bad_value"
    )


def test_resource_namespace_comes_from_the_rules():
    scopes = NamespaceRules.parse_rules(["shop=retail/*"], "x")
    found = record_ownership.resolve_claims(
        [external(), external("b", namespace="test")],
        record_ownership.claim_external_instance,
        namespace_rules=scopes,
    )
    assert [ref.namespace for ref in found.desired] == ["retail", "test"]
    found = record_ownership.resolve_claims(
        [resource(service="db")], specs.parse_service_policy, namespace_rules=scopes
    )
    assert [key.namespace for key in found.desired] == ["retail"]


class FakeRegistryClient:
    """Records writes, and raises the errors that a test puts in ``problems``."""

    def __init__(self):
        self.records = RegistryRecords({}, {})
        self.writes = []
        self.problems = {}

    async def read_records(self):
        self._fail("records")
        return RegistryRecords(dict(self.records.persistent_instances), dict(self.records.settings))

    async def save_persistent_instance(self, definition):
        self._fail(definition.entry.metadata[RESOURCE_METADATA_KEY])
        self.writes.append(("define", definition.entry.port))
        self.records.persistent_instances[definition.entry.ref] = definition

    async def discard_persistent_instance(self, ref):
        self.writes.append(("undefine", ref.port))
        del self.records.persistent_instances[ref]

    async def save_service_settings(self, key, settings):
        self.writes.append(("configure", key.name, settings))
        if settings is None:
            self.records.settings.pop(key, None)
        else:
            self.records.settings[key] = settings

    def _fail(self, what):
        if what in self.problems:
            raise self.problems[what]


async def reconcile(reconciler, *, external=(), policies=(), complete=tuple(ResourceKind)):
    await reconciler.reconcile_records(
        {ResourceKind.EXTERNAL: external, ResourceKind.POLICY: policies}, complete=complete
    )


async def test_moved_instance_is_written_before_the_old_record_is_deleted():
    client = FakeRegistryClient()
    reconciler = RecordReconciler(client)
    await reconcile(reconciler, external=[external(port=1)])
    await reconcile(reconciler, external=[external(port=1)])
    await reconcile(reconciler, external=[external(port=2)])
    assert client.writes == [("define", 1), ("define", 2), ("undefine", 1)]
    assert reconciler.external.record_condition(ResourceName("shop", "a"), None).status == "True"


async def test_surplus_records_are_deleted_after_a_complete_list():
    client = FakeRegistryClient()
    foreign = PersistentInstance(entry=Entry(service="db", ip="10.0.0.9", port=9, ephemeral=False))
    client.records.persistent_instances[foreign.entry.ref] = foreign
    key = ServiceKey("public", "DEFAULT_GROUP", "db")
    policy = resource(service="db", protectThreshold=0.5)
    await reconcile(RecordReconciler(client), external=[external()], policies=[policy])
    client.writes.clear()
    restarted = RecordReconciler(client)
    await reconcile(restarted, complete=[])
    assert client.writes == []
    await reconcile(restarted)
    assert client.writes == [("undefine", 5432), ("configure", "db", None)]
    assert list(client.records.persistent_instances.values()) == [foreign]
    assert key not in client.records.settings


async def test_a_removed_policy_is_deleted_once_even_if_the_registry_has_lost_it():
    client = FakeRegistryClient()
    reconciler, kept = RecordReconciler(client), resource("kept", service="cache")
    await reconcile(reconciler, policies=[kept, resource("removed", service="db")])
    client.records.settings.clear()
    client.writes.clear()
    for _ in range(2):
        reconciler.mark_stale()
        await reconcile(reconciler, policies=[kept])
    assert [write[1] for write in client.writes] == ["cache", "db"]
    assert client.writes[-1] == ("configure", "db", None)


async def test_a_typo_does_not_remove_a_working_record():
    def policy(selector):
        return resource(service="db", balancing={"split": [{"selector": selector, "percent": 0}]})

    client = FakeRegistryClient()
    await reconcile(RecordReconciler(client), external=[external()], policies=[policy("version=v2")])
    working, restarted = dict(client.records.settings), RecordReconciler(client)
    for is_lost in (False, True):
        if is_lost:
            client.records.settings.clear()
        restarted.mark_stale()
        await reconcile(restarted, external=[external(ip="no address")], policies=[policy("version in (v2")])
        assert (client.records.settings, len(client.records.persistent_instances)) == (working, 1)
        assert restarted.policies.record_condition(ResourceName("shop", "a"), None).reason == "Refused"
    await reconcile(restarted)
    assert (client.records.settings, client.records.persistent_instances) == ({}, {})


async def test_rejected_record_is_retried_when_marked_stale():
    client = FakeRegistryClient()
    client.problems["shop/a"] = Problem("limit_reached", "the book is full")
    reconciler, both = RecordReconciler(client), [external("a"), external("b", port=2)]
    await reconcile(reconciler, external=both)
    assert client.writes == [("define", 2)]
    refused = reconciler.external.record_condition(ResourceName("shop", "a"), reconciler.last_error)
    assert (refused.status, refused.reason, refused.message) == ("False", "Refused", "the book is full")
    client.problems.clear()
    await reconcile(reconciler, external=both)
    assert len(client.writes) == 1
    reconciler.mark_stale()
    await reconcile(reconciler, external=both)
    assert client.writes[1:] == [("define", 5432)]
    assert (
        reconciler.external.record_condition(ResourceName("shop", "a"), reconciler.last_error).status
        == "True"
    )


async def test_forbidden_resource_does_not_block_an_allowed_one():
    client = FakeRegistryClient()
    client.problems["shop/squatter"] = Problem("forbidden", "shop may not enter db")
    reconciler, both = RecordReconciler(client), [external("squatter"), external("rightful", weight=2)]
    both[1]["metadata"]["creationTimestamp"] = "2026-02-01T00:00:00Z"
    for _ in range(2):
        await reconcile(reconciler, external=both)
        results = [
            reconciler.external.record_condition(ResourceName("shop", name), None)
            for name in ("squatter", "rightful")
        ]
        assert [(c.status, c.reason) for c in results] == [("False", "Refused"), ("True", "Registered")]
        reconciler.mark_stale()
    assert client.writes == [("define", 5432)]
    # Once it is allowed, the older resource owns the record again.
    client.problems.clear()
    await reconcile(reconciler, external=both)
    assert reconciler.external.record_condition(ResourceName("shop", "rightful"), None).reason == "Conflict"


@pytest.mark.parametrize("restart", [False, True], ids=["same operator", "new operator"])
@pytest.mark.parametrize("argument", ["external", "policies"])
async def test_a_record_moves_to_another_namespace_only_deliberately(argument, restart):
    client = FakeRegistryClient()
    reconciler = RecordReconciler(client)
    spec = {"service": "db", **({"ip": "fd00::1", "port": 5432} if argument == "external" else {})}
    owner, copy = resource("owner", age=30, **spec), resource("copy", where="preview", age=1, **spec)

    async def find_owners(*resources):
        """Reconcile, update the statuses as the controller does, and return the owners in the registry."""
        nonlocal reconciler
        if restart:
            reconciler = RecordReconciler(client)
        await reconcile(reconciler, **{argument: resources})
        for each in resources:
            shown = getattr(reconciler, argument).owner_conditions(each)
            if restart:
                each["status"] = conditions.make_resource_status(each, shown, NOW)
        records = [
            *(i.entry for i in client.records.persistent_instances.values()),
            *client.records.settings.values(),
        ]
        return [record.metadata[RESOURCE_METADATA_KEY] for record in records]

    assert await find_owners(owner) == ["shop/owner"]
    assert await find_owners(owner, copy) == ["shop/owner"], "the copy is older"
    ready = getattr(reconciler, argument).record_condition(ResourceName("preview", "copy"), None)
    assert (ready.reason, "shop/owner in another Kubernetes namespace" in ready.message) == ("Conflict", True)
    assert await find_owners(owner | {"spec": {}}, copy) == ["shop/owner"], "the owner is invalid"
    assert await find_owners(copy) == [], "the owner is deleted"
    valid, copy["spec"] = copy["spec"], {}
    assert await find_owners(copy) == []
    copy["spec"] = valid
    assert await find_owners(copy, resource("third", where="lab", **spec)) == []
    assert await find_owners(resource("renamed", age=59, **spec), copy) == ["shop/renamed"]
    assert await find_owners(copy) == []
    assert await find_owners(resource("recreated", where="preview", **spec)) == ["preview/recreated"]


async def test_a_denied_resource_can_claim_a_different_record():
    reconciler = RecordReconciler(FakeRegistryClient())
    copy = external("copy", where="preview", age=1)
    await reconcile(reconciler, external=[external(), copy])
    assert [each.reason for each in reconciler.external.owner_conditions(copy)] == ["OwnedByAnotherNamespace"]
    copy["spec"]["port"] = 1
    await reconcile(reconciler, external=[external(), copy])
    assert reconciler.external.record_condition(ResourceName("preview", "copy"), None).status == "True"
    assert reconciler.external.owner_conditions(copy) == []


async def test_temporary_problem_is_retried():
    client = FakeRegistryClient()
    client.problems["records"] = Problem("store_unavailable", "the disk is away")
    reconciler = RecordReconciler(client)
    await reconcile(reconciler, external=[external()])
    waiting = reconciler.external.record_condition(ResourceName("shop", "a"), reconciler.last_error)
    assert (waiting.status, waiting.reason) == ("Unknown", "RegistryUnavailable")
    assert waiting.message == "the disk is away; the operator will retry"
    client.problems.clear()
    await reconcile(reconciler, external=[external()])
    assert reconciler.last_error is None
    assert client.writes == [("define", 5432)]


# --- conditions ------------------------------------------------------------------------------------------


def test_unknown_strategy_is_mentioned_in_the_condition():
    def condition_message(strategy):
        _, settings = specs.parse_service_policy(resource(service="a", balancing={"strategy": strategy}))
        return conditions.applied_condition(ResourceKind.POLICY, settings).message

    assert "least-conections is not a built-in strategy" in condition_message("least-conections")
    assert "strategy" not in condition_message("least-connections")


def test_ignored_cluster_settings_are_mentioned_in_the_condition():
    applied = conditions.applied_condition(ResourceKind.POLICY)
    policy = resource(service="a", clusters={"eu": {"metadata": {"a": "b"}}})
    assert "spec.clusters is ignored" in conditions.mention_ignored_fields(applied, policy).message
    assert conditions.mention_ignored_fields(applied, resource(service="a", ephemeral=False)) == applied


def test_status_changes_only_when_a_condition_changes():
    first = conditions.make_resource_status(
        external(), [conditions.applied_condition(ResourceKind.EXTERNAL)], NOW, address="a"
    )
    later = NOW + dt.timedelta(hours=1)
    again = external() | {"status": first}
    assert (
        conditions.make_resource_status(
            again, [conditions.applied_condition(ResourceKind.EXTERNAL)], later, address="a"
        )
        == first
    )
    assert conditions.changed_conditions(again, [conditions.applied_condition(ResourceKind.EXTERNAL)]) == []
    refused = conditions.error_condition(Problem("limit_reached", "full"))
    changed = conditions.make_resource_status(again, [refused], later, address="a")
    assert changed["conditions"][0]["lastTransitionTime"] == "2026-01-02T04:04:05Z"
    assert conditions.changed_conditions(again, [refused]) == [refused]


def test_registry_outage_creates_no_events():
    applied = conditions.applied_condition(ResourceKind.EXTERNAL)
    unavailable = conditions.unavailable_condition("it is away")
    before = external() | {"status": conditions.make_resource_status(external(), [applied], NOW)}
    assert conditions.changed_conditions(before, [unavailable]) == []
    meanwhile = external() | {"status": conditions.make_resource_status(before, [unavailable], NOW)}
    assert conditions.changed_conditions(meanwhile, [applied]) == []
    assert conditions.changed_conditions(external(), [applied]) == [applied]


def test_health_condition_follows_the_instance():
    instance = Instance(key="10.0.0.1:5432:DEFAULT", ip="10.0.0.1", port=5432, healthy=False)
    assert conditions.health_condition(instance, checked=True)[1:3] == ("False", "CheckFailed")
    assert conditions.health_condition(instance, checked=False)[1:3] == ("False", "NotChecked")


def test_conflict_condition_names_the_other_registration():
    tally = RegistrationCounts(registered=1, annotated=["web-3"])
    tally.taken_by_older[ResourceName("shop", "old")] = 2
    ready, conflicted = conditions.registration_conditions(tally)
    assert (ready.status, ready.reason) == ("True", "Registered")
    assert (conflicted.status, conflicted.reason) == ("True", "OlderRegistration")
    assert conflicted.message == (
        "2 pods already registered by the older ServiceRegistration shop/old; "
        "1 pod already registered through pod annotations"
    )
    assert conditions.registration_conditions(RegistrationCounts())[1].status == "False"
