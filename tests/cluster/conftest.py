"""Fixtures that start and stop the test cluster and collect its logs when a test fails.

The cluster starts before the first test, so startup does not count toward any test's timeout. It runs at the
highest level that the selected tests need.
"""

import contextlib
import os
import re
import secrets
import shutil
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import NoReturn

import pytest
import pytest_asyncio
from tests.support.timeouts import LONG_TIMEOUT

from clusters import (
    Cluster,
    ClusterError,
    Helm,
    Kubectl,
    Level,
    UnavailableError,
    UnsupportedError,
    choose,
    until,
)
from clusters.session import DEFAULT_TAG, build_project_images, kept, session_lock
from clusters.tools import report_progress
from rollbook_operator.core.resource_kinds import API_GROUP, ResourceKind
from scenes.local_processes.control_plane import Pods
from scenes.release import CHART, installed
from scenes.stage import IMAGE, Stage

HERE = Path(__file__).parent
REPOSITORY = HERE.parents[1]
# Every fixture that needs a cluster depends on `cluster` or `control_cluster`.
FIXTURES = frozenset({"cluster", "control_cluster", "images", "kwok"})

ORDER = {
    "test_testbed.py": 0,
    "test_operator_memory.py": 1,
    "test_operator_outages.py": 1,
    "test_operator_pods.py": 1,
    "test_operator_scale.py": 1,
    "test_resources.py": 1,
    "test_release.py": 1,
    "test_uninstall.py": 4,
}
"""The order of test files. An unlisted file has rank 3 if it uses the default installation, or else rank 2.

Tests that run their own operator (1) or install their own release (2) must finish before that installation
exists, because its webhook would inject sidecars into their pods."""

WAIT_FOR_ANOTHER_RUN = 3600.0
CRD = "customresourcedefinition"


class ClusterSession:
    def __init__(self) -> None:
        self.cluster: Cluster | None = None
        self.level: Level = "control"
        self._problem: ClusterError | None = None
        self._lock = contextlib.ExitStack()

    def ensure_running(self, level: Level) -> Cluster:
        """Return the cluster, starting it first unless it is running at this level or higher."""
        if self._problem is not None:
            raise self._problem
        try:
            if self.cluster is None:
                self.cluster = self._acquire_cluster()
            elif level == "control" or self.level == "node":
                return self.cluster
            self.cluster.up(level)
        except ClusterError as error:
            self._problem = error
            raise
        self.level = level
        return self.cluster

    def _acquire_cluster(self) -> Cluster:
        cluster = choose()
        self._lock.enter_context(session_lock(cluster, "a test run", wait=WAIT_FOR_ANOTHER_RUN))
        if not kept(cluster):
            cluster.down(wipe=True)  # Clean up after any test run that was killed.
        return cluster

    def end(self) -> None:
        """Stop the cluster unless the user wants to keep it."""
        with self._lock:
            if self.cluster is not None and not kept(self.cluster):
                self.cluster.down(wipe=True)


CLUSTER_SESSION = pytest.StashKey[ClusterSession]()


@contextlib.contextmanager
def _capture_disabled(config: pytest.Config) -> Iterator[None]:
    # A build can take minutes, so show its progress.
    capture = config.pluginmanager.getplugin("capturemanager")
    with capture.global_and_fixture_disabled() if capture else contextlib.nullcontext():
        yield


def _cluster_fixtures(item: pytest.Item) -> frozenset[str]:
    return FIXTURES.intersection(getattr(item, "fixturenames", ()))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests that need a cluster and sort them according to `ORDER`."""
    for item in items:
        if item.path.is_relative_to(HERE) and _cluster_fixtures(item):
            item.add_marker(pytest.mark.cluster)
    slots = [number for number, item in enumerate(items) if item.path.is_relative_to(HERE)]
    shared = {item.path for item in items if "rollbook" in getattr(item, "fixturenames", ())}
    ours = [items[number] for number in slots]
    ours.sort(key=lambda item: ORDER.get(item.path.name, 3 if item.path in shared else 2))
    for number, item in zip(slots, ours, strict=True):
        items[number] = item


def pytest_collection_finish(session: pytest.Session) -> None:
    """Start the cluster before the first test."""
    config = session.config
    config.stash[CLUSTER_SESSION] = session_cluster = ClusterSession()
    wanted = {
        name for item in session.items if item.path.is_relative_to(HERE) for name in _cluster_fixtures(item)
    }
    if not wanted or config.option.collectonly:
        return
    # Errors are reported later by the fixtures that need the cluster.
    with _capture_disabled(config), contextlib.suppress(ClusterError):
        cluster = session_cluster.ensure_running("node" if "cluster" in wanted else "control")
        if "images" in wanted:
            build_project_images(cluster, REPOSITORY, DEFAULT_TAG)
        if "kwok" in wanted:
            cluster.up(session_cluster.level, kwok=True)


@pytest.hookimpl(trylast=True)  # After an interrupt, pytest's own hook must tear down fixtures first.
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Stop the cluster after the last test."""
    session_cluster = session.config.stash.get(CLUSTER_SESSION, None)
    if session_cluster is not None:
        with _capture_disabled(session.config):
            try:
                session_cluster.end()
            except ClusterError as error:
                report_progress(str(error))
                session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Collect the cluster's logs when a test fails."""
    report = yield
    session_cluster = item.config.stash.get(CLUSTER_SESSION, None)
    if (
        report.failed
        and report.when != "teardown"
        and session_cluster
        and session_cluster.cluster
        and _cluster_fixtures(item)
    ):
        dest = item.config.rootpath / "build/cluster-logs" / re.sub(r"[^\w.-]+", "_", item.name)
        try:
            shutil.rmtree(dest, ignore_errors=True)
            session_cluster.cluster.collect_logs(dest)
            message = f"saved logs, events, and resource descriptions to {dest}"
        except (ClusterError, OSError) as error:
            message = f"collecting logs in {dest} failed: {error}"
        report.sections.append(("Test cluster", message))
    return report


def _get(request: pytest.FixtureRequest, level: Level) -> Cluster:
    session_cluster = request.config.stash[CLUSTER_SESSION]
    problem: ClusterError
    try:
        with _capture_disabled(request.config):
            return session_cluster.ensure_running(level)
    except ClusterError as error:
        problem = error
    if isinstance(problem, UnavailableError):
        _skip(problem)
    pytest.fail(str(problem), pytrace=False)


def _skip(reason: ClusterError) -> NoReturn:
    if os.environ.get("CI", "").lower() in {"true", "1"}:
        pytest.fail(f"under CI a test must not be skipped: {reason}", pytrace=False)
    pytest.skip(str(reason))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    """Skip tests whose fixtures need features that the selected cluster lacks."""
    try:
        yield
    except UnsupportedError as error:
        pytest.skip(str(error))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Skip tests that need features that the selected cluster lacks."""
    try:
        yield
    except UnsupportedError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def cluster(request: pytest.FixtureRequest) -> Cluster:
    """A cluster with a node that runs containers."""
    return _get(request, "node")


@pytest.fixture(scope="session")
def control_cluster(request: pytest.FixtureRequest) -> Cluster:
    """A cluster with at least a control plane. It is the same object as `cluster`."""
    return _get(request, "control")


@pytest.fixture
def kwok(request: pytest.FixtureRequest, control_cluster: Cluster) -> Cluster:
    """The cluster with kwok, which simulates nodes labeled `type=kwok`.

    This fixture is function-scoped because the testbed's own tests stop kwok.
    """
    with _capture_disabled(request.config):
        control_cluster.up(request.config.stash[CLUSTER_SESSION].level, kwok=True)
    return control_cluster


@pytest.fixture(scope="session")
def kubectl(control_cluster: Cluster) -> Kubectl:
    """A kubectl wrapper for the test cluster."""
    return Kubectl(control_cluster)


@pytest.fixture(scope="session")
def helm(control_cluster: Cluster) -> Helm:
    """A Helm wrapper for the test cluster."""
    return Helm(control_cluster)


@pytest.fixture(scope="session")
def images(cluster: Cluster) -> dict[str, str]:
    """References to freshly built images, keyed by `registry`, `sidecar`, and `operator`."""
    try:
        return build_project_images(cluster, REPOSITORY, DEFAULT_TAG)
    except ClusterError as error:
        pytest.fail(str(error), pytrace=False)


@pytest.fixture
def namespace(request: pytest.FixtureRequest, kubectl: Kubectl) -> Iterator[str]:
    """A new Kubernetes namespace with the default service account, deleted after the test."""
    slug = re.sub(r"[^a-z0-9]+", "-", request.node.name.lower())[:40].strip("-")
    name = f"{slug}-{secrets.token_hex(3)}"
    kubectl("create", "namespace", name)
    until(
        lambda: kubectl("get", "serviceaccount", "default", "--ignore-not-found", namespace=name),
        120,
        f"the default service account of namespace {name} is created",
    )
    yield name
    try:
        # Delete the namespace first so that controllers cannot recreate pods. Wait only for the pods, because
        # the namespace takes another 5 seconds to disappear.
        kubectl("delete", "namespace", name, "--wait=false")
        kubectl("delete", "pods", "--all", "--grace-period=1", f"--timeout={LONG_TIMEOUT}s", namespace=name)
    except ClusterError as error:
        report_progress(f"namespace {name} could not be deleted: {error}")


@pytest.fixture(scope="module")
def definitions(kubectl):
    """Install the chart's CRDs unless they already exist."""
    names = [f"{kind.value}.{API_GROUP}" for kind in ResourceKind]
    if kubectl("get", CRD, *names, "--ignore-not-found"):
        yield
        return
    kubectl("apply", "-f", str(CHART / "files/crds"))
    kubectl("wait", "--for=condition=Established", f"--timeout={LONG_TIMEOUT}s", CRD, *names)
    yield
    kubectl("delete", CRD, *names, "--ignore-not-found")


@pytest.fixture(scope="session")
def rollbook(cluster, helm, images):
    """Rollbook, installed from this checkout with the chart's default values."""
    with installed(helm):
        yield


@pytest.fixture
def stage(rollbook, kubectl, namespace):
    """A namespace with an application and its callers."""
    return Stage(kubectl, namespace, IMAGE)


@pytest_asyncio.fixture(loop_scope="module")
async def pods(plane, namespace):
    """Manage this test's pods, which register under a service named after the test namespace."""
    async with Pods(plane.kube, namespace) as pods:
        yield pods


@pytest_asyncio.fixture(loop_scope="module")
async def seen(plane, namespace):
    """A subscriber to the service that `pods` registers."""
    async with plane.watch(namespace) as seen:
        yield seen
