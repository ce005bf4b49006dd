"""With `rollbook.io/nacos-client`, a Spring Cloud application receives calls only while its pod is ready.

A Spring Cloud Gateway calls the providers continuously, with the default load balancer and without retries.
The chart has its default values, so applications without the annotation log in.
"""

import pytest

from scenes.java_pods import java_files, spring_gateway, spring_login, spring_provider, under_load
from scenes.release import read_login

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

ANNOTATED = {"rollbook.io/nacos-client": "spring"}


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("spring"), "spring-pod", "gateway") as files:
        yield files


@pytest.fixture
def spring(files, stage):
    """Return a function that puts providers and a gateway with the given annotations under load."""

    def spring(annotations, **options):
        login = {} if annotations else spring_login(read_login(stage.kubectl))
        provider = spring_provider(files, annotations, stage.namespace, properties=login, **options)
        return under_load(
            stage, provider, spring_gateway(files, annotations, stage.namespace, properties=login)
        )

    return spring


def test_a_rolling_update_of_one_replica_fails_no_call(spring):
    with spring(ANNOTATED, replicas=1) as load:
        load.roll()
    assert not load.problems()


@pytest.mark.thorough
def test_calls_follow_a_readiness_failure_a_rolling_update_and_a_scale_down(spring):
    with spring(ANNOTATED, replicas=2) as load:
        assert load.fail_readiness() == set()
        load.roll()
        load.scale(1)
    assert not load.problems()


@pytest.mark.thorough
def test_calls_fail_without_the_annotation(spring):
    with spring({}, replicas=2) as load:
        assert load.fail_readiness() == {"gateway"}
        assert not load.problems()
        load.roll()
        load.scale(1)
    # Which calls fail depends on when the gateway's cache expires.
    problems = load.problems()
    assert problems["gateway", "failed"] + problems["gateway", "before ready"] > 0


@pytest.mark.thorough
def test_calls_reach_a_starting_provider_if_only_the_gateway_is_annotated(files, stage):
    login = spring_login(read_login(stage.kubectl)) | {
        "spring.cloud.nacos.discovery.namespace": stage.namespace
    }
    provider = spring_provider(files, {}, stage.namespace, replicas=1, properties=login)
    with under_load(stage, provider, spring_gateway(files, ANNOTATED, stage.namespace)) as load:
        load.roll()
    assert load.problems()["gateway", "before ready"] > 0
