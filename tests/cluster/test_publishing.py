"""Makes a release in a copy of the repository, and installs the chart and the wheel that it publishes."""

import functools
import re
import shutil
import subprocess
import sys
import zipfile

import pytest
import yaml
from tests.support.network.ports import free_port, is_free
from tests.support.programs import debian_packages
from tests.support.timeouts import LONG_TIMEOUT

from clusters.tools import CommandError, run, tool_env, until
from rollbook import __version__
from scenes.release import RELEASE_NAMESPACE, ROOT, delete_leftovers, uninstall

pytestmark = pytest.mark.timeout(900)

COMPONENTS = ("registry", "sidecar", "operator")
VERSION = "98.7.6"
PRINT_IMAGE_COMMANDS = "make images REGISTRY=a.example CONTAINER_TOOL='echo docker'"


def release_step(name):
    """Return the script of the release workflow's step whose name starts with `name`."""
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["publish"]["steps"]
    (script,) = (step["run"] for step in steps if step.get("name", "").startswith(name))
    return script


def images_in(text):
    return set(re.findall(r"[\w.:]+/rollbook/\w+:[\w.-]+", text))


def images_tagged(registry, tag):
    return {f"{registry}/rollbook/{component}:{tag}" for component in COMPONENTS}


@pytest.fixture
def checkout(tmp_path):
    directory = tmp_path / "checkout"
    for name in run(["git", "ls-files", "--", ":!tests", ":!docs"], cwd=ROOT).stdout.splitlines():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, directory / name)
    (directory / "CHANGELOG.md").write_text(
        "## Unreleased\n\nA new feature.\n\n## 0.0.1\n\nAn old feature.\n"
    )
    return directory


@pytest.fixture
def shell(checkout, control_cluster):
    """Run a command in the copy, which has one commit and its own remote, and return the output."""
    env = tool_env(control_cluster) | {"GIT_CONFIG_GLOBAL": "/dev/null", "MAKEFLAGS": "--no-print-directory"}

    def execute(command):
        return run(["bash", "-ec", command], cwd=checkout, env=env, timeout=LONG_TIMEOUT).stdout.strip()

    execute(
        "git init --bare ../origin; git init -b main; git remote add origin ../origin;"
        "git config user.name test; git config user.email test@example.com; git add .; git commit -m Start;"
        "git push origin main main:refs/tags/v0.0.1"
    )
    return execute


@pytest.fixture
def oci_registry(tmp_path):
    if shutil.which("apt-get") is None:
        pytest.skip("the OCI registry comes from a Debian package")
    program = debian_packages.unpacked("docker-registry") / "usr/bin/docker-registry"
    port = free_port()
    settings = {"version": "0.1", "storage": {"inmemory": {}}, "http": {"addr": f"127.0.0.1:{port}"}}
    (tmp_path / "registry.yaml").write_text(yaml.safe_dump(settings))
    with subprocess.Popen([program, "serve", tmp_path / "registry.yaml"]) as server:
        try:
            until(lambda: not is_free(port), 30, "the OCI registry listens")
            yield f"127.0.0.1:{port}"
        finally:
            server.terminate()


def test_chart_in_a_checkout_uses_a_new_tag_after_every_change(shell):
    render = "helm template charts/rollbook --set image.registry=a.example"
    used = images_tagged("a.example", __version__)
    for change in ("true", "echo >> README.md", "git commit -am Change", "export PLATFORM=linux/amd64"):
        commands = shell(f"{change}; {PRINT_IMAGE_COMMANDS}")
        assert (
            commands.count(f"VERSION={__version__} --build-arg REVISION={shell('git rev-parse HEAD')}") == 3
        )
        deployed = images_in(shell(render))
        assert len(deployed - used) == 3
        assert {*re.findall(r"push (.+)", commands)} == deployed | images_tagged("a.example", __version__)
        used |= deployed
    assert commands.count("--platform linux/amd64") == 3

    shell(f"{PRINT_IMAGE_COMMANDS} REGISTRY=b.example TAG=other")
    assert images_in(shell(render)) == deployed
    assert images_in(shell(f"{render},image.tag=mine")) == images_tagged("a.example", "mine")


def test_rejected_release_changes_nothing(shell):
    for command, message in {
        "make release": "VERSION is required",
        "make release VERSION=v1.2": "must have the form 1.2.3",
        "make release VERSION=0.0.1": "already been released",
        release_step("Tag the commit"): "not a release commit",
        "touch notes; make release VERSION=1.2.4": "uncommitted changes",
        "git switch -c topic; make release VERSION=1.2.4": "main branch",
    }.items():
        with pytest.raises(CommandError, match=message):
            shell(command)
        assert (
            shell("git diff; git log --format=%s; git -C ../origin log --all --format=%s") == "Start\nStart"
        )


@pytest.mark.parametrize("attempted", [VERSION, "98.0.0"])
def test_a_failed_release_does_not_use_up_its_version(shell, checkout, attempted):
    changelog = checkout / "CHANGELOG.md"
    for _ in range(2):  # A check can fail by chance, so an attempt must be repeatable without any change.
        shell(f"make release VERSION={attempted}")
    assert shell("git -C ../origin tag") == "v0.0.1"

    changelog.write_text("## Unreleased\n\nA fix.\n\n" + changelog.read_text())
    shell(f"git commit -am Fix; make release VERSION={VERSION}")
    assert re.sub(r" - [\d-]{10}", "", changelog.read_text()) == (
        f"## {VERSION}\n\nA fix.\n\nA new feature.\n\n## 0.0.1\n\nAn old feature.\n"
    )
    assert shell("git -C ../origin rev-parse main release").split() == [shell("git rev-parse HEAD")] * 2

    # GitHub creates the tag when the workflow succeeds, so this checkout does not have it yet.
    shell(f"git -C ../origin tag v{VERSION} release")
    for command, message in {
        f"make release VERSION={VERSION}": "already been released",
        "make release VERSION=99.0.0": "must list the changes",
        f"git fetch --tags; {release_step('Tag the commit')}": "already exists",
    }.items():
        with pytest.raises(CommandError, match=message):
            shell(command)


@pytest.mark.thorough
def test_published_chart_installs_the_images_of_its_release(shell, oci_registry, cluster, helm, kubectl):
    publish = (
        f"make publish -o wheel REGISTRY={oci_registry} CONTAINER_TOOL='echo docker' "
        "HELM_PUSH_FLAGS=--plain-http"
    )
    with pytest.raises(CommandError, match="not tagged"):
        shell(publish)
    shell(f"{PRINT_IMAGE_COMMANDS} REGISTRY={oci_registry}")  # This tag must not leak into the package.
    shell(f"make release VERSION={VERSION}")
    shell(release_step("Tag the commit"))
    assert yaml.safe_load(shell("helm show chart charts/rollbook"))["appVersion"] == VERSION

    built = re.findall(r"--target (\w+) .* linux/amd64,linux/arm64 --tag=(\S+) --push", shell(publish))
    assert shell("cat dist/notes.md").endswith("A new feature.")
    created = shell(f'gh() {{ echo "$@"; }}; GITHUB_SHA=commit; {release_step("Create the GitHub release")}')
    assert created.startswith(f"release create v{VERSION} --target commit ")
    assert created.endswith(f" dist/rollbook-{VERSION}.tgz")
    assert {target for target, _ in built} == {*COMPONENTS, "standalone"}
    cluster.build_images(ROOT, {image: target for target, image in built if target in COMPONENTS})

    helm_in_namespace = functools.partial(helm, namespace=RELEASE_NAMESPACE)
    chart = (f"oci://{oci_registry}/charts/rollbook", f"--version={VERSION}", "--plain-http")
    assert "quay.io/coreos/etcd" in helm(
        "template", *chart, f"--values={ROOT}/charts/rollbook/values-ha.yaml"
    )
    try:
        helm_in_namespace("install", "rollbook", *chart, "--create-namespace", "--wait")
        workloads = kubectl("get", "statefulsets,deployments", "-o", "yaml", namespace=RELEASE_NAMESPACE)
        assert images_in(workloads) == images_tagged(oci_registry, VERSION)
    finally:
        uninstall(helm)
        delete_leftovers(kubectl)


@pytest.mark.thorough
def test_wheel_from_the_source_distribution_is_complete_and_works_in_an_empty_environment(tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", f"--directory={tmp_path}", "--target"]
    run([*build, "sdist"], cwd=ROOT)
    run(["tar", "-xzf", f"rollbook-{__version__}.tar.gz"], cwd=tmp_path)
    unpacked = tmp_path / f"rollbook-{__version__}"
    assert not (unpacked / "tests").exists()
    run([*build, "wheel"], cwd=unpacked)
    wheel = tmp_path / f"rollbook-{__version__}-py3-none-any.whl"
    run(["make", "wheel", f"DIST={tmp_path / 'direct'}"], cwd=ROOT)
    assert wheel.read_bytes() == (tmp_path / "direct" / wheel.name).read_bytes()

    sources = run(["git", "ls-files", "sdk/rollbook", ":(glob)*/rollbook_*/**"], cwd=ROOT).stdout.splitlines()
    with zipfile.ZipFile(wheel) as archive:
        assert {name.partition("/")[2] for name in sources} <= {*archive.namelist()}

    programs = tmp_path / "venv/bin"
    run([sys.executable, "-m", "venv", "--without-pip", str(programs.parent)])
    pip = [sys.executable, "-m", "pip", f"--python={programs}/python", "install", "--no-compile"]
    run([*pip, "-r", "requirements/registry.txt", "-r", "requirements/sidecar.txt"], cwd=ROOT, timeout=300)
    run([*pip, "--no-index", f"{wheel}[registry,sidecar,bridge]"])
    for name in ("rollbook", "rollbook-registry", "rollbook-sidecar", "rollbook-bridge"):
        assert __version__ in run([str(programs / name), "--version"], env={}, cwd=tmp_path).stdout
