"""Tests that a mistake in an annotation rejects only the new pods that ask for Rollbook."""

import re
import string
from pathlib import Path

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS

from rollbook_operator.webhook.admission_review import make_review_response, review_pod
from rollbook_operator.webhook.core.annotation_intent import correct_prefix
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies

CHART = Path(__file__).parents[4] / "charts/rollbook/templates/webhook-mutatingwebhookconfiguration.yaml"
(MATCH_CONDITION,) = re.findall(r"key\.matches\('(.+?)'\)", CHART.read_text())

REGISTER = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "80"}
CONFIGS = {"rollbook.io/configs": "app.yaml"}
APP = {"name": "app", "volumeMounts": [{"name": "own", "mountPath": "/own"}]}
POLICIES = ResourcePolicies(
    limit_ranges=({"spec": {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}},)
)


def review(annotations, operation="CREATE"):
    pod = {"metadata": {"annotations": annotations}, "spec": {"containers": [APP, {"name": "worker"}]}}
    request = {"operation": operation, "kind": {"kind": "Pod"}, "namespace": "shop", "object": pod}
    return make_review_response("uid", review_pod(request, SETTINGS, "s", POLICIES))["response"]


@pytest.mark.parametrize(
    ("annotations", "message"),
    [
        (REGISTER | {"rollbook.io/wieght": "2"}, "rollbook.io/wieght: did you mean rollbook.io/weight?"),
        (REGISTER | {"rollbook.io/weight": "heavy"}, "rollbook.io/weight 'heavy': must be a number"),
        (REGISTER | {"rollbook.io/register": "True"}, 'must be "true" or "false"'),
        (REGISTER | {"rollbook.io/inject": "false", "rollbook.io/prot": "1"}, "mean rollbook.io/port?"),
        (REGISTER | {"services.rollbook.io/admin": "9o"}, "invalid annotation services.rollbook.io/admin"),
        (REGISTER | {"service.rollbook.io/admin": "90"}, "mean services.rollbook.io/admin?"),
        (REGISTER | {"metadata.rolbook.io/Version": "2"}, "mean metadata.rollbook.io/Version?"),
        ({"rollbook.io/registr": "true"}, "mean rollbook.io/register?"),
        ({"rollbook.io/config": "app.yaml"}, "mean rollbook.io/configs?"),
        ({"rollbook.io/nacos_client": "spring"}, "mean rollbook.io/nacos-client?"),
        ({"rollbook.io/sidecar": "true"}, "unknown annotation rollbook.io/sidecar"),
        ({"rollbook.io/enabled": "true"}, "supported: rollbook.io/register"),
        ({"rolbook.io/configs": "app.yaml"}, "rolbook.io/configs: did you mean rollbook.io/configs?"),
        ({"Rollbook.io/xds": "true"}, "mean rollbook.io/xds?"),
        ({"rollbook.com/inject": "true"}, "mean rollbook.io/inject?"),
        ({"rollbook/nacos-client": "dubbo"}, "mean rollbook.io/nacos-client?"),
        ({"rollbook.io.inject": "true"}, "mean rollbook.io/inject?"),
        ({"sidecar.rollbook.io/inject": "true"}, "mean rollbook.io/inject?"),
        (CONFIGS | {"rollbook.io/configs-containers": "main"}, "no such container; did you mean app?"),
        (CONFIGS | {"rollbook.io/configs-containers": "app,wroker"}, "did you mean worker?"),
        (CONFIGS | {"rollbook.io/configs-path": "/own"}, "choose another path with rollbook.io/configs-path"),
        (CONFIGS | {"rollbook.io/sidecar-resources": "requests.cpu=20"}, "rollbook.io/sidecar-resources"),
    ],
)
def test_a_new_pod_with_a_mistake_is_rejected(annotations, message):
    response = review(annotations)
    assert not response["allowed"]
    assert message in response["status"]["message"]
    assert any(re.search(MATCH_CONDITION, key) for key in annotations)
    assert review(annotations, "UPDATE") == {"uid": "uid", "allowed": True}
    assert review(annotations | {"kubernetes.io/config.mirror": "x"})["allowed"]


@pytest.mark.parametrize(
    "annotations",
    [
        {"rollback.io/register": "true", "notebook.io/inject": "true", "rollbook.example.com/xds": "true"},
        {"xrollbook.io/register": "true", "pollbook.io/owner": "a", "sidecar.istio.io/inject": "true"},
        {"rollbook.io/register": "false", "rollbook.io/wieght": "2"},
        {"rollbook.io/configs": " ,"},
        {"rollbook.io/rollout-steps": "5%,100%", "rollbook.io/endpoints-from": "orders"},
        {"status.rollbook.io/namespace": "shop", "trust.rollbook.io/source": "a/b"},
    ],
)
def test_a_pod_that_does_not_ask_for_rollbook_is_unchanged(annotations):
    response = review(annotations)
    assert response["allowed"]
    assert "patch" not in response


def test_annotations_of_other_tools_and_of_rollbook_itself_are_not_mistakes():
    others = {"prometheus.io/port": "1", "rollback.io/weight": "1", "status.rollbook.io/namespace": "shop"}
    assert "patch" in review(CONFIGS | others | {"rollbook.io/configs-containers": "app,istio-proxy"})


def test_the_api_server_calls_the_webhook_for_every_one_letter_typo():
    domains = set()
    for head, tail in (("rollbook"[:n], "rollbook"[n:]) for n in range(9)):
        domains |= {head + tail[1:], head + tail[1::-1] + tail[2:]}
        domains |= {head + letter + rest for letter in string.ascii_lowercase for rest in (tail, tail[1:])}
    for key in (f"{domain}.io/xds" for domain in domains if domain != "rollbook" and domain[0] != "x"):
        assert correct_prefix(key) == "rollbook.io/xds", key
        assert re.search(MATCH_CONDITION, key), key
