"""Tests for sidecar injection."""

import dataclasses
import json

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod, sidecar_of

from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator.core.pod_entries import sidecar_ports
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies


def test_annotated_pod_gets_sidecar_token_hooks_and_label(pod):
    made = make_unscheduled_pod(pod)
    result = inject_sidecar(made, SETTINGS, "s3cret")
    injected = apply(made, result.patch)
    assert (result.reason, result.warnings) == ("injected", [])
    assert injected["metadata"]["labels"] == {"app": "x", "rollbook.io/managed": "true"}
    sidecar = sidecar_of(injected)
    assert (sidecar["name"], sidecar["restartPolicy"]) == ("rollbook-sidecar", "Always")
    assert sidecar["image"] == "rollbook/sidecar:dev"
    assert sidecar["resources"] == {"requests": {"memory": "48Mi"}}
    assert sidecar["startupProbe"]["httpGet"] == {"path": "/startup", "port": 8850}
    header = [{"name": "X-Rollbook-Drain", "value": "s3cret"}]
    assert sidecar["lifecycle"]["preStop"]["httpGet"] == {
        "path": "/drain/self",
        "port": 8850,
        "httpHeaders": header,
    }
    assert injected["spec"]["containers"][0]["lifecycle"]["preStop"]["httpGet"] == {
        "path": "/drain/wait",
        "port": 8850,
        "httpHeaders": header,
    }
    (volume,) = injected["spec"]["volumes"]
    token = volume["projected"]["sources"][0]["serviceAccountToken"]
    assert (volume["name"], token["audience"], token["expirationSeconds"]) == (
        "rollbook-token",
        "rollbook",
        3600,
    )
    env = env_of(injected)
    assert env["ROLLBOOK_CACHE_DIR"] == "/dev/shm/rollbook"
    assert env["ROLLBOOK_SERVICE"] == "orders"
    assert env["ROLLBOOK_PORTS"] == "8080"
    assert env["ROLLBOOK_REGISTRY"] == "rollbook.rollbook.svc:7848"
    assert env["ROLLBOOK_OWNER"] == {"fieldRef": {"fieldPath": "metadata.uid"}}
    assert env["ROLLBOOK_IP"] == {"fieldRef": {"fieldPath": "status.podIP"}}
    assert env["ROLLBOOK_DRAIN_SECRET"] == "s3cret"
    assert env["ROLLBOOK_TOKEN_FILE"] == "/var/run/secrets/rollbook/token"
    assert "ROLLBOOK_CLUSTER" not in env
    assert sidecar_ports(injected) == {8080}


def test_cache_is_disabled_with_host_ipc(pod):
    made = make_unscheduled_pod(pod, spec__hostIPC=True)
    assert "ROLLBOOK_CACHE_DIR" not in env_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))


def test_sidecar_meets_the_restricted_pod_security_standard(pod):
    made = make_unscheduled_pod(pod)
    context = sidecar_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))["securityContext"]
    assert context["runAsNonRoot"] is True
    assert context["runAsUser"] == 65532
    assert context["readOnlyRootFilesystem"] is True
    assert context["allowPrivilegeEscalation"] is False
    assert context["capabilities"] == {"drop": ["ALL"]}
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}


def test_second_injection_changes_nothing(pod):
    made = make_unscheduled_pod(pod)
    once = apply(made, inject_sidecar(made, SETTINGS, "first").patch)
    again = inject_sidecar(once, SETTINGS, "second")
    assert (again.patch, again.reason) == ([], "present")


def test_container_added_later_gets_a_hook_with_the_same_secret(pod):
    made = make_unscheduled_pod(pod)
    once = apply(made, inject_sidecar(made, SETTINGS, "first").patch)
    once["spec"]["containers"].append({"name": "proxy"})
    twice = apply(once, inject_sidecar(once, SETTINGS, "second").patch)
    hook = twice["spec"]["containers"][1]["lifecycle"]["preStop"]["httpGet"]
    assert hook["httpHeaders"] == [{"name": "X-Rollbook-Drain", "value": "first"}]
    assert len(twice["spec"]["initContainers"]) == 1
    assert [v["name"] for v in twice["spec"]["volumes"]] == ["rollbook-token"]


def test_sidecar_is_the_first_init_container(pod):
    made = make_unscheduled_pod(
        pod, spec__initContainers=[{"name": "migrate"}], spec__volumes=[{"name": "data"}]
    )
    injected = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    assert [c["name"] for c in injected["spec"]["initContainers"]] == ["rollbook-sidecar", "migrate"]
    assert [v["name"] for v in injected["spec"]["volumes"]] == ["data", "rollbook-token"]


def test_existing_lifecycle_hooks_are_kept(pod):
    own = {"preStop": {"exec": {"command": ["bye"]}}}
    containers = [
        {"name": "a", "lifecycle": own},
        {"name": "b", "lifecycle": {"postStart": {"exec": {"command": ["hi"]}}}},
        {"name": "c"},
    ]
    made = make_unscheduled_pod(pod, spec__containers=containers)
    a, b, c = apply(made, inject_sidecar(made, SETTINGS, "s").patch)["spec"]["containers"]
    assert a["lifecycle"] == own
    assert b["lifecycle"].keys() == {"postStart", "preStop"}
    assert c["lifecycle"].keys() == {"preStop"}


@pytest.mark.parametrize(
    ("annotations", "reason", "labelled"),
    [
        ({}, "not_asked_for", False),
        ({"other.io/x": "y"}, "not_asked_for", False),
        ({"rollbook.io/register": "false"}, "not_asked_for", False),
        ({"rollbook.io/inject": "false"}, "not_asked_for", False),
        ({"rollbook.io/register": "true", "rollbook.io/inject": "false"}, "labelled", True),
    ],
)
def test_sidecar_is_not_injected_unless_requested(pod, annotations, reason, labelled):
    if annotations.get("rollbook.io/register") == "true":
        annotations = {**annotations, "rollbook.io/service": "orders", "rollbook.io/port": "80"}
    made = make_unscheduled_pod(pod, annotations=annotations)
    result = inject_sidecar(made, SETTINGS, "s")
    after = apply(made, result.patch)
    assert result.reason == reason
    assert "initContainers" not in after["spec"]
    assert ("rollbook.io/managed" in after["metadata"]["labels"]) is labelled


def test_host_network_pod_gets_a_label_and_a_warning(pod):
    made = make_unscheduled_pod(pod, spec__hostNetwork=True)
    result = inject_sidecar(made, SETTINGS, "s")
    after = apply(made, result.patch)
    assert result.reason == "host_network"
    assert after["metadata"]["labels"]["rollbook.io/managed"] == "true"
    assert after["spec"] == made["spec"]
    assert "host network" in result.warnings[0]


def test_injected_pod_without_registration_gets_a_lookup_sidecar(pod):
    made = make_unscheduled_pod(
        pod, annotations={"rollbook.io/inject": "true", "rollbook.io/subscribe": "orders, g@@stock"}
    )
    after = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    env = env_of(after)
    assert env["ROLLBOOK_SUBSCRIBE"] == "orders,g@@stock"
    assert not env.keys() & {"ROLLBOOK_SERVICE", "ROLLBOOK_PORTS", "ROLLBOOK_INSTANCE_ID"}
    assert "lifecycle" not in after["spec"]["containers"][0]
    assert sidecar_ports(after) == frozenset()


def test_a_rejection_names_each_invalid_annotation(pod):
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/service": "orders",
        "rollbook.io/port": "eighty",
        "rollbook.io/wieght": "2",
    }
    result = inject_sidecar(make_unscheduled_pod(pod, annotations=annotations), SETTINGS, "s")
    assert (result.patch, result.reason) == ([], "bad_annotation")
    port, _, unknown = result.denial.partition("; unknown annotation")
    assert "rollbook.io/port 'eighty': must be a port number between 1 and 65535" in port
    assert "did you mean rollbook.io/weight?" in unknown


def test_annotations_that_the_sidecar_would_reject_prevent_injection(pod):
    """Each annotation is valid on its own, but the port name pushes the metadata over the size limit."""
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/service": "orders",
        "rollbook.io/port": "http=8080",
        "metadata.rollbook.io/big": "x" * 32_765,
    }
    result = inject_sidecar(make_unscheduled_pod(pod, annotations=annotations), SETTINGS, "s")
    assert (result.patch, result.reason) == ([], "bad_annotation")
    assert "at most 32768 bytes" in result.denial


@pytest.mark.parametrize(
    ("grace", "drain", "linger"),
    [
        (None, None, None),
        (15, "5000ms", None),
        (3, "1000ms", "1000ms"),
        (600, None, None),
    ],
)
def test_hook_timeouts_depend_on_the_grace_period(pod, grace, drain, linger):
    made = make_unscheduled_pod(
        pod, **({} if grace is None else {"spec__terminationGracePeriodSeconds": grace})
    )
    result = inject_sidecar(made, SETTINGS, "s")
    env = env_of(apply(made, result.patch))
    assert (env.get("ROLLBOOK_DRAIN_TIMEOUT"), env.get("ROLLBOOK_LINGER")) == (drain, linger)
    # A variable is omitted if its value is the sidecar's default.
    assert env.get("ROLLBOOK_GRACE_PERIOD") == (None if grace is None else f"{grace}000ms")
    assert not result.warnings


def test_annotated_hook_timeouts_beyond_the_grace_period_create_a_warning(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"] |= {"rollbook.io/drain-timeout": "29s", "rollbook.io/linger": "1500ms"}
    result = inject_sidecar(made, SETTINGS, "s")
    env = env_of(apply(made, result.patch))
    assert (env["ROLLBOOK_DRAIN_TIMEOUT"], env["ROLLBOOK_LINGER"]) == ("29000ms", "1500ms")
    assert "add up to 30.5 s, which exceeds terminationGracePeriodSeconds (30)" in result.warnings[0]


def test_every_annotation_reaches_the_sidecar(pod):
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/service": "orders",
        "rollbook.io/port": "http=http,grpc=9090",
        "rollbook.io/namespace": "prod",
        "rollbook.io/group": "G",
        "rollbook.io/cluster": "c1",
        "rollbook.io/weight": "2.5",
        "rollbook.io/instance-id": "{pod}/{node}/{port}",
        "rollbook.io/health-check": "http:/ready?x=$(HOME)",
        "rollbook.io/heartbeat-interval": "2s",
        "rollbook.io/unhealthy-after": "6s",
        "rollbook.io/remove-after": "1m",
        "metadata.rollbook.io/version": "2",
        "metadata.rollbook.io/price": "$$1",
    }

    made = make_unscheduled_pod(pod, annotations=annotations)
    env = env_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))
    assert env["ROLLBOOK_PORTS"] == "http=8080,grpc=9090"
    assert (env["ROLLBOOK_NAMESPACE"], env["ROLLBOOK_GROUP"], env["ROLLBOOK_CLUSTER"]) == ("prod", "G", "c1")
    assert env["ROLLBOOK_WEIGHT"] == "2.5"
    assert env["ROLLBOOK_INSTANCE_ID"] == "{pod}/{node}/{port}"
    assert env["ROLLBOOK_POD_NAME"] == {"fieldRef": {"fieldPath": "metadata.name"}}
    assert env["ROLLBOOK_NODE_NAME"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}
    assert env["ROLLBOOK_HEALTH_CHECK"] == "http:/ready?x=$$(HOME)"
    assert env["ROLLBOOK_HEARTBEAT_INTERVAL"] == "2000ms"
    assert env["ROLLBOOK_UNHEALTHY_AFTER"] == "6000ms"
    assert env["ROLLBOOK_REMOVE_AFTER"] == "60000ms"
    assert json.loads(env["ROLLBOOK_METADATA"].replace("$$", "$")) == {"version": "2", "price": "$$1"}


def test_conflict_with_a_sidecar_port_creates_a_warning(pod):
    made = make_unscheduled_pod(pod, spec__containers=[{"name": "app", "ports": [{"containerPort": 8849}]}])
    assert any(
        "port 8849, which is reserved for the sidecar" in w
        for w in inject_sidecar(made, SETTINGS, "s").warnings
    )


@pytest.mark.parametrize("kind", ["initContainers", "containers"])
def test_existing_container_with_the_sidecar_name_is_kept(pod, kind):
    ports = [{"containerPort": 8080}]
    made = make_unscheduled_pod(pod, **{f"spec__{kind}": [{"name": "rollbook-sidecar", "ports": ports}]})
    result = inject_sidecar(made, SETTINGS, "s")
    after = apply(made, result.patch)
    assert after["spec"] == made["spec"]
    assert "already has a container named rollbook-sidecar" in result.warnings[0]


def test_resources_annotation_overrides_the_defaults(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"]["rollbook.io/sidecar-resources"] = "requests.cpu=20m, limits.memory=1.5Gi"
    settings = dataclasses.replace(SETTINGS, resources={"requests": {"memory": "48Mi", "cpu": "1m"}})
    resources = sidecar_of(apply(made, inject_sidecar(made, settings, "s").patch))["resources"]
    assert resources == {"requests": {"memory": "48Mi", "cpu": "20m"}, "limits": {"memory": "1.5Gi"}}
    assert settings.resources["requests"]["cpu"] == "1m", "the shared defaults must not be modified"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("requests.memory=0.5Gi", {"requests": {"memory": "0.5Gi"}, "limits": {"memory": "0.5Gi"}}),
        ("limits.memory=50000k", {"requests": {"memory": "50000k"}, "limits": {"memory": "50000k"}}),
        ("requests.memory=128Mi", {"requests": {"memory": "128Mi"}, "limits": {"memory": "256Mi"}}),
        ("limits.cpu=100m", {"requests": {"memory": "64Mi"}, "limits": {"memory": "256Mi", "cpu": "100m"}}),
    ],
)
def test_requests_never_exceed_limits(pod, text, expected):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"]["rollbook.io/sidecar-resources"] = text
    common = {"requests": {"memory": "64Mi"}, "limits": {"memory": "256Mi"}}
    settings = dataclasses.replace(SETTINGS, resources=common)
    assert sidecar_of(apply(made, inject_sidecar(made, settings, "s").patch))["resources"] == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "memory=1Gi",
        "limits.memory=lots",
        "limits.gpu=1",
        "limits.cpu=1,,",
        "limits.cpu=1,requests.cpu=1001m",
    ],
)
def test_invalid_resources_are_rejected(pod, text):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"]["rollbook.io/sidecar-resources"] = text
    result = inject_sidecar(made, SETTINGS, "s")
    assert (result.patch, result.reason) == ([], "bad_annotation")
    assert "requests.cpu=20m,limits.memory=256Mi" in result.denial


@pytest.mark.parametrize("there", [[], [{"name": "mine"}], [{"name": "ours-1"}]])
def test_image_pull_secrets_are_added(pod, there):
    made = make_unscheduled_pod(pod, spec__imagePullSecrets=there)
    settings = dataclasses.replace(SETTINGS, pull_secrets=("ours-1", "ours-2"))
    after = apply(made, inject_sidecar(made, settings, "s").patch)
    names = [secret["name"] for secret in after["spec"]["imagePullSecrets"]]
    assert names[: len(there)] == [secret["name"] for secret in there]
    assert sorted({*names}) == sorted(names)
    assert {"ours-1", "ours-2"} <= {*names}
    assert not inject_sidecar(after, settings, "s").patch


@pytest.mark.parametrize("more", [{}, {"rollbook.io/inject": "false"}])
def test_readiness_gate_is_added_with_and_without_a_sidecar(pod, more):
    made = make_unscheduled_pod(pod, spec__readinessGates=[{"conditionType": "example.com/balanced"}])
    assert "readinessGates" not in str(inject_sidecar(made, SETTINGS, "s").patch)
    made["metadata"]["annotations"] |= {"rollbook.io/readiness-gate": "true", **more}
    after = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    gates = [gate["conditionType"] for gate in after["spec"]["readinessGates"]]
    assert gates == ["example.com/balanced", "rollbook.io/registered"]
    assert not inject_sidecar(after, SETTINGS, "s").patch


def test_readiness_gate_needs_registration(pod):
    annotations = {"rollbook.io/inject": "true", "rollbook.io/readiness-gate": "true"}
    made = make_unscheduled_pod(pod, annotations=annotations)
    assert "readinessGates" not in apply(made, inject_sidecar(made, SETTINGS, "s").patch)["spec"]


def test_sidecar_namespace_comes_from_the_rules(pod):
    made, scopes = make_unscheduled_pod(pod), NamespaceRules.parse_rules(["*=./*", "*=test/*"], "x")
    settings = dataclasses.replace(SETTINGS, namespace_rules=scopes)

    def env(pod):
        found = env_of(apply(pod, inject_sidecar(pod, settings, "s", "shop").patch))
        return found["ROLLBOOK_NAMESPACE"], found["ROLLBOOK_HOME_NAMESPACE"]

    assert env(made) == ("shop", "shop")
    made["metadata"]["annotations"]["rollbook.io/namespace"] = "test"
    assert env(made) == ("test", "test")


def test_sidecar_metrics_are_public_only_if_enabled(pod):
    made = make_unscheduled_pod(pod)
    assert "ROLLBOOK_HOOKS_METRICS" not in env_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))
    shown = dataclasses.replace(SETTINGS, metrics=True)
    assert env_of(apply(made, inject_sidecar(made, shown, "s").patch))["ROLLBOOK_HOOKS_METRICS"] == "true"


def test_static_pod_gets_no_token(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "0f3a"
    result = inject_sidecar(made, SETTINGS, "s")
    after = apply(made, result.patch)
    assert (result.reason, after["spec"]) == ("static", made["spec"])
    assert after["metadata"]["labels"]["rollbook.io/managed"] == "true"
    assert "static pod" in result.warnings[0]


NO_SIDECAR = "status.rollbook.io/no-sidecar"


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        ({"hostNetwork": True}, "host network"),
        ({"os": {"name": "windows"}}, "Windows"),
        ({"nodeSelector": {"kubernetes.io/os": "windows"}}, "Windows"),
        (
            {
                "affinity": {
                    "nodeAffinity": {
                        "requiredDuringSchedulingIgnoredDuringExecution": {
                            "nodeSelectorTerms": [
                                {
                                    "matchExpressions": [
                                        {"key": "kubernetes.io/os", "operator": "In", "values": ["windows"]}
                                    ]
                                }
                            ]
                        }
                    }
                }
            },
            "Windows",
        ),
    ],
)
def test_skipped_injection_is_annotated_only_if_explicitly_requested(pod, spec, text):
    made = make_unscheduled_pod(pod)
    made["spec"] |= spec
    plain = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    assert (plain["spec"], NO_SIDECAR in plain["metadata"]["annotations"]) == (made["spec"], False)
    made["metadata"]["annotations"]["rollbook.io/inject"] = "true"
    result = inject_sidecar(made, SETTINGS, "s")
    after = apply(made, result.patch)
    assert after["spec"] == made["spec"]
    assert text in after["metadata"]["annotations"][NO_SIDECAR]
    assert result.warnings == [f"rollbook: {after['metadata']['annotations'][NO_SIDECAR]}"]
    assert after["metadata"]["labels"]["rollbook.io/managed"] == "true", "the operator must see the pod"


def test_stale_no_sidecar_annotation_is_removed(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"][NO_SIDECAR] = "no sidecar: no room"
    after = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    assert sidecar_of(after)
    assert NO_SIDECAR not in after["metadata"]["annotations"]


def resources_of(pod, *, policies=None, settings=SETTINGS):
    result = (
        inject_sidecar(pod, settings, "s", "shop", policies)
        if policies
        else inject_sidecar(pod, settings, "s", "shop")
    )
    after = apply(pod, result.patch)
    return (
        sidecar_of(after)["resources"]
        if result.reason == "injected"
        else after["metadata"]["annotations"][NO_SIDECAR]
    )


def container(requests=None, limits=None, **more):
    return {"name": "app", "resources": {"requests": requests or {}, "limits": limits or {}}, **more}


SMALL = {"cpu": "100m", "memory": "512Mi"}


def test_guaranteed_pod_stays_guaranteed(pod):
    made = make_unscheduled_pod(pod, spec__containers=[container(SMALL, SMALL)])
    both = {"cpu": "200m", "memory": "256Mi"}
    assert resources_of(made) == {"requests": {"memory": "256Mi"}, "limits": both}


@pytest.mark.parametrize("known", [True, False])
def test_sidecar_gets_a_cpu_limit_if_a_quota_requires_it(pod, known):
    """If the quotas are unknown, the webhook infers the requirement from the other containers' limits."""
    made = make_unscheduled_pod(pod, spec__containers=[container({"cpu": "50m"}, {"cpu": "100m"})])
    quota = {"metadata": {"name": "q"}, "status": {"hard": {"limits.cpu": "1"}, "used": {"limits.cpu": "0"}}}
    found = resources_of(made, policies=ResourcePolicies(quotas=(quota,) if known else (), is_complete=known))
    assert found["limits"]["cpu"] == "200m"
    quota["status"]["used"]["limits.cpu"] = "850m"
    if known:
        assert "needs limits.cpu=100m, but the ResourceQuota q leaves only 50m" in resources_of(
            made, policies=ResourcePolicies(quotas=(quota,))
        )


def test_sidecar_gets_the_configured_resources_without_policies(pod):
    made = make_unscheduled_pod(pod, spec__containers=[container({"cpu": "50m"}, {"cpu": "100m"})])
    assert resources_of(made, policies=ResourcePolicies()) == SETTINGS.resources


def limit_range_policies(**item):
    return ResourcePolicies(limit_ranges=({"spec": {"limits": [{"type": "Container", **item}]}},))


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        ({"max": {"memory": "128Mi"}}, {"requests": {"memory": "48Mi"}, "limits": {"memory": "128Mi"}}),
        ({"min": {"memory": "1Gi"}}, {"limits": {"memory": "1024Mi"}, "requests": {"memory": "1024Mi"}}),
        (
            {"maxLimitRequestRatio": {"memory": "2"}},
            {"requests": {"memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        ),
        ({"max": {"memory": "40Mi"}}, "needs limits.memory=48Mi, but a LimitRange leaves only 40Mi"),
        # The sidecar must not be allocated devices through a LimitRange default.
        (
            {"default": {"example.com/gpu": "1"}},
            {"requests": {"memory": "48Mi"}, "limits": {"example.com/gpu": "0"}},
        ),
    ],
)
def test_sidecar_respects_limit_ranges(pod, item, expected):
    found = resources_of(make_unscheduled_pod(pod), policies=limit_range_policies(**item))
    assert found == expected if isinstance(expected, dict) else expected in found


def test_sidecar_shares_pod_level_resources(pod):
    whole = {"requests": {"cpu": "100m", "memory": "512Mi"}}
    made = make_unscheduled_pod(pod, spec__containers=[container(SMALL)], spec__resources=whole)
    assert resources_of(made) == {"requests": {"cpu": "0m", "memory": "0"}}


@pytest.mark.parametrize(
    ("pods", "containers", "expected"),
    [
        ({}, {}, (65532, 65532)),
        ({"runAsUser": 1000680000}, {}, (None, None)),
        ({}, {"runAsUser": 1000680000}, (1000680000, None)),
        ({}, {"runAsUser": 1000, "runAsGroup": 3000}, (1000, 3000)),
        ({"runAsUser": 0}, {}, (65532, 65532)),
        ({}, {"runAsUser": 0}, (65532, 65532)),
    ],
)
def test_sidecar_runs_as_the_pods_user_unless_root(pod, pods, containers, expected):
    made = make_unscheduled_pod(pod, spec__securityContext=pods)
    made["spec"]["containers"][0]["securityContext"] = containers
    context = sidecar_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))["securityContext"]
    assert (context.get("runAsUser"), context.get("runAsGroup")) == expected
    assert context["runAsNonRoot"] is True


def test_openshift_chooses_the_seccomp_profile(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"]["openshift.io/scc"] = "anyuid"
    assert (
        "seccompProfile"
        not in sidecar_of(apply(made, inject_sidecar(made, SETTINGS, "s").patch))["securityContext"]
    )


def test_existing_volume_of_the_same_name_is_kept(pod):
    made = make_unscheduled_pod(pod, spec__volumes=[{"name": "rollbook-token", "emptyDir": {}}])
    after = apply(made, inject_sidecar(made, SETTINGS, "s").patch)
    (mount,) = sidecar_of(after)["volumeMounts"]
    assert [volume["name"] for volume in after["spec"]["volumes"]] == ["rollbook-token", mount["name"]]
    assert "projected" in after["spec"]["volumes"][1]
