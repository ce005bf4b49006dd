"""Checks the properties of the GitHub workflows that their linters do not cover."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from clusters import kind

ROOT = Path(__file__).parents[2]
JOBS = {
    path.stem: yaml.safe_load(path.read_text())["jobs"] for path in (ROOT / ".github/workflows").glob("*.yml")
}
TARGETS = JOBS["ci"]["check"]["strategy"]["matrix"]["target"]
MAKEFILE = (ROOT / "Makefile").read_text()
DOCKERFILE = (ROOT / "Dockerfile").read_text()
COMPONENTS = re.findall(r"^FROM base AS (\w+)$", DOCKERFILE, re.MULTILINE)
SCAN_ACTION = "./.github/actions/scan"


def get_inputs(job, action):
    return [step["with"] for step in job["steps"] if step.get("uses", "").startswith(action)]


def get_recipe(target):
    return re.search(rf"^{target}:.*\n((?:\t.*\n)+)", MAKEFILE, re.MULTILINE)[1]


ALL_SUITES = re.findall(r" (test[\w-]*)(?=\s)", get_recipe("test-all"))


def test_a_release_waits_for_every_test_workflow_including_its_nightly_jobs():
    release = JOBS["release"]
    awaited = {Path(release[job]["uses"]).stem for job in release["publish"]["needs"]}
    assert awaited == {"ci", "nightly", "platforms"}
    assert "if" not in release["publish"]
    assert release["platforms"]["with"] == {"thorough": True}
    conditions = {job["if"] for job in JOBS["platforms"].values() if "if" in job}
    assert all(condition.endswith("|| inputs.thorough") for condition in conditions)


def test_the_workflows_run_every_target_of_the_local_checks_and_of_test_all():
    script = (ROOT / ".ci/run").read_text()
    commands = re.findall(r"^(?:stage|start_idle_job) \S+ make (\w[\w -]*?)(?: --|$)", script, re.MULTILINE)
    local = " ".join(commands).split()
    assert {"lint", "docs", "test-cluster", "test-console"} <= set(local)
    platforms = JOBS["platforms"].values()
    run_by_workflows = {
        *TARGETS,
        *JOBS["nightly"]["check"]["strategy"]["matrix"]["target"],
        *(word for job in platforms if "with" in job for word in job["with"]["target"].split()),
        *(step.get("run", "").removeprefix("make ") for job in platforms for step in job.get("steps", ())),
    }
    assert {*local, *ALL_SUITES} <= run_by_workflows


def test_test_all_runs_every_directory_that_contains_tests():
    recipes = "".join(get_recipe(target) for target in ALL_SUITES)
    directories = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/**/test_*.py")}
    assert "unit" in directories
    assert directories <= {*re.findall(r" tests/(\w+)(?=\s)", recipes)}


def test_the_workflows_and_the_images_use_the_required_python_version():
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"]
    workflows = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    used = re.findall(r'python(?::|-version: ")(3\.\d+)', workflows + DOCKERFILE)
    assert {f">={version}" for version in used} == {required}


def test_dependabot_can_find_the_base_image():
    # Dependabot reads only FROM lines, and it does not expand their arguments.
    assert re.search(r"^FROM python:\d[^\s$]+ AS ", DOCKERFILE, re.MULTILINE)


@pytest.mark.parametrize(
    ("ecosystem", "manifest", "pinned"),
    [
        ("gomod", "go.mod", {"tests/cluster/testbed/etcd", "tests/conformance/clients/go"}),
        ("maven", "pom.xml", set()),
        ("npm", "package.json", set()),
    ],
)
def test_dependabot_covers_every_project_that_is_not_pinned_on_purpose(ecosystem, manifest, pinned):
    updates = yaml.safe_load((ROOT / ".github/dependabot.yml").read_text())["updates"]
    (patterns,) = (update["directories"] for update in updates if update["package-ecosystem"] == ecosystem)
    covered = {path for pattern in patterns for path in ROOT.glob(f".{pattern}/{manifest}")}
    omitted = set(ROOT.glob(f"tests/**/{manifest}")) - covered
    assert covered
    assert {str(path.parent.relative_to(ROOT)) for path in omitted} == pinned


def test_every_image_is_scanned_for_vulnerabilities():
    job = JOBS["nightly"]["scan"]
    assert get_inputs(job, SCAN_ACTION)
    assert job["strategy"]["matrix"]["component"] == COMPONENTS


def test_every_accepted_vulnerability_has_a_reason():
    for accepted in yaml.safe_load((ROOT / ".github/grype.yaml").read_text())["ignore"]:
        assert {"vulnerability", "reason"} <= accepted.keys()


def test_a_release_scans_every_platform_of_every_image_before_it_publishes_them():
    steps = JOBS["release"]["publish"]["steps"]
    commands = [step.get("run", "") for step in steps]
    platforms = re.search(r"^RELEASE_PLATFORMS := (.+)$", MAKEFILE, re.MULTILINE)[1]
    components = " ".join(COMPONENTS)
    assert f"\nRELEASE_COMPONENTS := {components}\n" in MAKEFILE
    build = commands.index(
        f'make images REGISTRY="$REGISTRY" TAG=candidate PLATFORM={platforms} COMPONENTS="{components}"'
    )
    publish = commands.index('make publish REGISTRY="$REGISTRY" PROMOTE_TAG=candidate')

    scans = get_inputs({"steps": steps[build:publish]}, SCAN_ACTION)
    assert {(scan["image"], scan["platform"]) for scan in scans} == {
        ("registry:${{ env.REGISTRY }}" + f"/rollbook/{component}:candidate", platform)
        for component in COMPONENTS
        for platform in platforms.split(",")
    }
    assert not any(step.keys() & {"if", "continue-on-error"} for step in steps)


def test_promoting_the_scanned_images_does_not_build_them_again(tmp_path):
    shutil.copy(ROOT / "Makefile", tmp_path)
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    (tmp_path / "charts/rollbook").mkdir(parents=True)
    variables = ["REGISTRY=a.example", "TAG=1.2.3", "PROMOTE_TAG=candidate", "CONTAINER_TOOL=echo docker"]
    variables.append(f"COMPONENTS={' '.join(COMPONENTS)}")
    output = subprocess.check_output(
        ["make", "images", *variables], cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True
    )
    names = [f"a.example/rollbook/{component}" for component in COMPONENTS]
    assert re.findall(r"^docker (.+)$", output, re.MULTILINE) == [
        f"buildx imagetools create --tag={name}:1.2.3 {name}:candidate" for name in names
    ]


def test_every_artifact_is_attested():
    job = JOBS["release"]["publish"]
    attested = get_inputs(job, "./.github/actions/attest")
    subjects = {inputs.get("repository") or inputs["file"] for inputs in attested}
    images = {f"rollbook/{component}" for component in COMPONENTS}
    assert subjects == {*images, "charts/rollbook", "dist/*.tgz", "dist/*.whl"}


def test_kind_covers_the_oldest_kubernetes_that_the_chart_accepts_and_a_newer_version():
    job = JOBS["platforms"]["kind"]
    oldest, newest = (
        int(entry["kubernetes"].split(".")[1]) for entry in job["strategy"]["matrix"]["include"]
    )
    chart = yaml.safe_load((ROOT / "charts/rollbook/Chart.yaml").read_text())
    assert chart["kubeVersion"] == f">=1.{oldest}.0-0"
    assert newest > oldest
    assert "matrix.kubernetes" in job["env"]["ROLLBOOK_KIND_IMAGE"]


@pytest.mark.parametrize("image", ["", "kindest/node:v1.30.13"])
def test_kind_uses_the_node_image_that_the_workflow_selects(image, monkeypatch, tmp_path):
    run = Mock(return_value=Mock(stdout=""))
    monkeypatch.setattr(kind, "run", run)
    monkeypatch.setattr(kind, "link_tools", Mock())
    monkeypatch.setenv("ROLLBOOK_KIND_IMAGE", image)
    kind.Kind(tmp_path).up("node")
    assert (f"--image {image}" in " ".join(run.call_args.args[0])) == bool(image)
