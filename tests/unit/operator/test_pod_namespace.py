"""Tests that a pod has one Rollbook namespace, which applies to everything that it does and never changes."""

import dataclasses

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of

from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.pod_namespace import STARTED_IN, choose_pod_namespace
from rollbook_operator.webhook.core.injection import inject_sidecar

NAMESPACE = "rollbook.io/namespace"
REGISTERED = {"register": "true", "service": "orders", "port": "8080"}
WITHOUT_SIDECAR = REGISTERED | {"inject": "false"}
KINDS = {
    "registered": REGISTERED,
    "without sidecar": WITHOUT_SIDECAR,
    "inject only": {"inject": "true"},
    "xds": {"xds": "true"},
    "files": {"configs": "app.yaml"},
    "relay": {"nacos-client": "spring"},
}


def parse_rules(*texts):
    return NamespaceRules.parse_rules(texts, "--kubernetes-namespaces")


OWN, NO_RULES = parse_rules("*=./*", "shop=staging/*", "shop=public/*"), parse_rules()


def admit(pod, rules=OWN, **settings):
    settings = dataclasses.replace(SETTINGS, namespace_rules=rules, **settings)
    return apply(pod, inject_sidecar(pod, settings, "secret", pod["metadata"]["namespace"]).patch)


def create(annotations, rules=OWN, *, env=(), **settings):
    """Return an admitted pod in the Kubernetes namespace `shop`."""
    pod = make_pod(annotations={f"rollbook.io/{name}": value for name, value in annotations.items()})
    pod["spec"]["containers"][0]["env"] = [{"name": name, "value": value} for name, value in env]
    return admit(pod, rules, **settings)


def read_application_variables(pod):
    return {each["name"]: each.get("value") for each in pod["spec"]["containers"][0]["env"]}


@pytest.mark.parametrize("annotations", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize(
    ("rules", "chosen", "expected"),
    [
        (OWN, {}, "shop"),
        (NO_RULES, {}, "public"),
        (parse_rules("shop=retail/*", "*=./*"), {}, "retail"),
        (OWN, {"namespace": "staging"}, "staging"),
        (OWN, {"namespace": "public"}, "public"),
    ],
    ids=["own", "no rules", "mapped", "annotated", "annotated public"],
)
def test_a_pod_keeps_its_namespace_when_the_rules_change(annotations, rules, chosen, expected):
    pod = create(annotations | chosen, rules)
    for later in (rules, OWN, NO_RULES, parse_rules("*=other/*")):
        assert choose_pod_namespace(pod, later) == expected
    assert read_application_variables(pod).get("ROLLBOOK_POD_NAMESPACE") == chosen.get("namespace")
    if annotations is not WITHOUT_SIDECAR:
        for name in ("ROLLBOOK_NAMESPACE", "ROLLBOOK_HOME_NAMESPACE"):
            assert env_of(pod).get(name, "public") == expected
        # The previous release set ROLLBOOK_NAMESPACE only for a sidecar that registers a service.
        if annotations is not REGISTERED:
            sidecar = pod["spec"]["initContainers"][0]
            sidecar["env"] = [each for each in sidecar["env"] if each["name"] != "ROLLBOOK_NAMESPACE"]
            assert choose_pod_namespace(pod, parse_rules("*=other/*")) == expected


@pytest.mark.parametrize("annotations", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize(("rules", "expected"), [(OWN, "shop"), (NO_RULES, "public")], ids=["own", "public"])
def test_a_pod_keeps_its_namespace_when_its_annotation_is_edited(annotations, rules, expected):
    pod = create(annotations, rules)
    pod["metadata"]["annotations"][NAMESPACE] = "staging"
    assert choose_pod_namespace(pod, rules) == expected


def test_the_annotation_applies_to_everything_that_the_pod_does():
    everything = REGISTERED | KINDS["xds"] | KINDS["files"] | {"nacos-client": "spring,dubbo"}
    pod = create(everything | {"namespace": "staging"})
    sidecar, application = env_of(pod), read_application_variables(pod)
    for name in ("NAMESPACE", "HOME_NAMESPACE"):
        assert sidecar[f"ROLLBOOK_{name}"] == "staging"
    # The sidecar looks for the files in its own namespace.
    assert sidecar["ROLLBOOK_CONFIGS"] == "app.yaml"
    assert application.pop("ROLLBOOK_POD_NAMESPACE") == "staging"
    assert "staging" not in str(application), "the registry decides what the application's namespace means"


def test_the_annotation_alone_gives_the_sdk_its_namespace():
    pod = create({"namespace": "staging"})
    assert read_application_variables(pod) == {"ROLLBOOK_POD_NAMESPACE": "staging"}
    assert admit(pod) == pod
    pod["metadata"]["annotations"][NAMESPACE] = "test"
    assert read_application_variables(admit(pod)) == {"ROLLBOOK_POD_NAMESPACE": "test"}


@pytest.mark.parametrize("annotations", [REGISTERED, WITHOUT_SIDECAR], ids=["sidecar", "no sidecar"])
def test_a_pod_that_could_not_register_in_its_annotated_namespace_is_rejected(annotations):
    def review(rules):
        pod = make_pod(annotations={f"rollbook.io/{name}": value for name, value in wanted.items()})
        return inject_sidecar(
            pod, dataclasses.replace(SETTINGS, namespace_rules=rules), "secret", "shop"
        ).denial

    wanted = annotations | {"namespace": "stagign"}
    assert "'stagign': must be a namespace that kubernetesNamespaces permits (shop, staging," in review(OWN)
    assert review(NO_RULES) == review(parse_rules("*=./*", "*=*/*")) == ""


def test_a_subscription_can_name_another_namespace():
    pod = create({"inject": "true", "subscribe": "bank/orders,orders.bank"})
    assert env_of(pod)["ROLLBOOK_SUBSCRIBE"] == "bank/orders,orders.bank"


@pytest.mark.parametrize("annotations", [REGISTERED, WITHOUT_SIDECAR], ids=["sidecar", "no sidecar"])
@pytest.mark.parametrize("first", [{}, {"namespace": "shop"}], ids=["from the rules", "annotated"])
async def test_the_operator_does_not_move_a_registered_pod(rig, annotations, first):
    async def observe(version):
        pod["metadata"]["resourceVersion"] = str(version)
        rig.controller.observe_pod(pod)
        await rig.controller.wait_until_idle()
        return [entry.namespace for entry in rig.controller.pods["uid-orders-1"].entries]

    # The operator has no rules, so it would choose `public` for a new pod.
    pod = create(annotations | first)
    assert await observe(1) == ["shop"]
    pod["metadata"]["annotations"][NAMESPACE] = "staging"
    assert await observe(2) == ["shop"]
    del pod["metadata"]["annotations"][NAMESPACE]
    assert await observe(3) == ["shop"]


@pytest.mark.parametrize("inject", ["true", "false"])
def test_a_copy_does_not_inherit_the_namespace_of_the_original(inject):
    annotations = create(WITHOUT_SIDECAR)["metadata"]["annotations"]
    assert annotations[STARTED_IN] == "shop"
    copy = admit(make_pod(namespace="preview", annotations=annotations | {"rollbook.io/inject": inject}))
    assert choose_pod_namespace(copy, NO_RULES) == "preview"
    assert admit(copy) == copy


def test_dubbo_keeps_the_group_of_an_address_in_the_environment_of_the_pod():
    own = {"DUBBO_REGISTRY_ADDRESS": "nacos://127.0.0.1:8848?group=blue"}
    pod = create({"nacos-client": "dubbo"}, env=own.items())
    assert read_application_variables(pod).items() >= own.items()
    # The address names no namespace, so the relay supplies it.
    assert env_of(pod)["ROLLBOOK_NAMESPACE"] == "shop"
