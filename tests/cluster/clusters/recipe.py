"""Installs the programs and builds the base images that the testbed needs.

Kubernetes, its etcd, CoreDNS and Helm come from conda-forge, and the container runtime comes from Debian.
Programs that have no suitable package, such as kwok and recent releases of etcd, are compiled with Go when a
test first needs them.

Every step works in a temporary directory and moves its result into place when it is complete, so an
interrupted installation resumes at the step that was running. The results are kept in a directory named after
a digest of all inputs, so changing a version never reuses outdated programs.
"""

import ctypes.util
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from clusters.api import ClusterError, Level
from clusters.images import Buildah
from clusters.machine import remove_tree
from clusters.tools import CommandError, report_progress, run, search_path, which

SOURCES = Path(__file__).resolve().parent.parent / "testbed"

KUBERNETES = "1.34.3"
KWOK = "0.7.0"
TRAEFIK = "3.7.1"
GATEWAY_API = "1.5.1"
KUBE_ROUTER = "2.1.0"
COMPOSE = "5.5.1"
PAUSE_IMAGE = "registry.k8s.io/pause:3.10"
((BASE_PYTHON, BASE_DEBIAN),) = re.findall(
    r"^FROM python:(\S+)-slim-(\w+)", (SOURCES.parents[2] / "Dockerfile").read_text(), re.MULTILINE
)
BASE_IMAGE = f"docker.io/library/python:{BASE_PYTHON}-slim-{BASE_DEBIAN}"
EXAMPLE_IMAGE = "docker.io/library/python:3-slim"
"""The image of the sample applications. In the testbed, it is another name for the base image."""

CONDA_ENVIRONMENTS = {
    (
        f"kubernetes-server={KUBERNETES}",
        f"kubernetes-node={KUBERNETES}",
        f"kubernetes-client={KUBERNETES}",
        "kubernetes-helm=4.2.0",
        "etcd=3.4.16",
        "coredns=1.8.4",
    ): {
        name: name
        for name in (
            *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet"),
            *("kubectl", "helm", "etcd", "coredns"),
        )
    },
    ("kubernetes-helm=3.19.0",): {"helm": "helm3"},
}
"""Packages that are installed together, and the programs to take from them (packaged name -> our name)."""

MICROMAMBA_ADVICE = "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"

CNI_DIRECTORIES = (Path("/usr/lib/cni"), Path("/opt/cni/bin"))
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")

HEARTBEAT = 20.0
UNUSED_AFTER_DAYS = 30


@dataclass(frozen=True, slots=True)
class Step:
    """A build step with its description, estimated duration, completion check, and action."""

    what: str
    estimated_time: str
    present: Callable[[], bool]
    make: Callable[[], None]


class Recipe:
    """Builds the testbed's artifacts from `sources` and stores them in `root`/`key`."""

    def __init__(self, root: Path, cache: Path, sources: Path = SOURCES) -> None:
        self.root = root
        self.cache = cache
        self.sources = sources
        self._lock: int | None = None

    # Artifact paths

    @cached_property
    def key(self) -> str:
        """The Kubernetes version followed by a digest of all build inputs."""
        digest = hashlib.sha256()
        for part in ("etcd", "image"):
            for path in sorted((self.sources / part).rglob("*")):
                if path.is_file():
                    digest.update(f"{path.relative_to(self.sources)}\0".encode() + path.read_bytes())
        digest.update(f"{CONDA_ENVIRONMENTS} {KWOK} {BASE_IMAGE} {PAUSE_IMAGE} {platform.machine()}".encode())
        return f"{KUBERNETES}-{digest.hexdigest()[:12]}"

    @property
    def home(self) -> Path:
        """The directory that contains all build artifacts."""
        return self.root / self.key

    @property
    def bin(self) -> Path:
        return self.home / "bin"

    @property
    def chart_etcd(self) -> Path:
        """etcd at the version that the chart installs. Kubernetes itself runs on an older, packaged etcd."""
        return self.bin / "chart-etcd"

    @cached_property
    def newest_etcd(self) -> Path:
        """The latest release of etcd, which the tests outside the cluster use as an external etcd."""
        return self._locate_program("newest-etcd")

    @property
    def traefik(self) -> Path:
        """Traefik. Its version is in its name rather than in `key`, because no cluster depends on it."""
        return self.bin / f"traefik-{TRAEFIK}"

    @cached_property
    def cert_manager(self) -> Path:
        """The cert-manager controller."""
        return self._locate_program("cert-manager")

    @property
    def cert_manager_crds(self) -> Path:
        """A manifest of the CRDs that belong to `cert_manager`."""
        return self.home / f"{self.cert_manager.name}-crds.yaml"

    @property
    def gateway_api(self) -> Path:
        """The directory of the CRDs in the Gateway API's standard channel."""
        return self.home / f"gateway-api-{GATEWAY_API}"

    @property
    def kube_router(self) -> Path:
        return self.bin / f"kube-router-{KUBE_ROUTER}"

    @property
    def compose(self) -> Path:
        return self.bin / f"docker-compose-{COMPOSE}"

    @property
    def log(self) -> Path:
        return self.home / "build.log"

    @property
    def buildah(self) -> Buildah:
        """The image builder, whose store contains the base image."""
        return Buildah(self.home / "images", self.cache)

    @property
    def pause_archive(self) -> Path:
        """The sandbox container's image archive."""
        return self.home / "pause.tar"

    @property
    def _temporary(self) -> Path:
        return self.home / "unfinished"

    def _locate_program(self, module: str) -> Path:
        """Return the path of a Go module's program. Its name includes a hash of the module's sources."""
        sources = sorted((self.sources / module).iterdir())
        digest = hashlib.sha256(b"".join(path.read_bytes() for path in sources))
        return self.bin / f"{module}-{digest.hexdigest()[:12]}"

    # Building

    def build(self, level: Level, *, kwok: bool, lock: int) -> None:
        """Build everything that a cluster of this level needs. Subprocesses inherit `lock`.

        Raises:
            ClusterError: a step failed; the message contains the end of its output.
        """
        self._make(self._steps(level, kwok=kwok), lock)
        self._remove_unused()

    def build_chart_etcd(self, *, lock: int) -> None:
        """Compile `chart_etcd` unless it exists. This needs neither root nor a cluster.

        Raises:
            ClusterError: the build failed; the message contains the end of its output.
        """
        self._make([self._go_step(self.chart_etcd, ".", module=self.sources / "etcd")], lock)

    def build_newest_etcd(self, *, lock: int) -> None:
        """Compile `newest_etcd` unless it exists. This needs neither root nor a cluster.

        Raises:
            ClusterError: the build failed; the message contains the end of its output.
        """
        self._make([self._go_step(self.newest_etcd, ".", module=self.sources / "newest-etcd")], lock)

    def install_traefik(self, *, lock: int) -> None:
        """Install `traefik` unless it exists. This needs neither root nor a cluster.

        Raises:
            ClusterError: the installation failed; the message contains the end of its output.
        """
        self._make([self._conda_step([f"traefik={TRAEFIK}"], {"traefik": self.traefik.name})], lock)

    def build_cert_manager(self, *, lock: int) -> None:
        """Compile `cert_manager` and extract its CRDs unless they exist. This needs no cluster.

        Raises:
            ClusterError: the build failed; the message contains the end of its output.
        """
        steps = [
            self._go_step(
                self.cert_manager, ".", module=self.sources / "cert-manager", estimated_time="3 minutes"
            ),
            Step("cert-manager's CRDs", "seconds", self.cert_manager_crds.exists, self._extract_crds),
        ]
        self._make(steps, lock)

    def install_gateway_api(self, *, lock: int) -> None:
        """Copy `gateway_api` from its Go module unless it exists.

        Raises:
            ClusterError: the download failed.
        """

        def install() -> None:
            go = _require("go", "https://go.dev/doc/install")
            argv = [go, "mod", "download", "-json", f"sigs.k8s.io/gateway-api@v{GATEWAY_API}"]
            module = Path(json.loads(run(argv, cwd=self._temporary, timeout=300).stdout)["Dir"])
            for definition in module.glob("config/crd/standard/*.yaml"):
                shutil.copyfile(definition, self._temporary / definition.name)
            self._temporary.replace(self.gateway_api)

        self._make([Step("the Gateway API's CRDs", "seconds", self.gateway_api.exists, install)], lock)

    def install_kube_router(self, *, lock: int) -> None:
        """Compile `kube_router` and install the programs that it runs, unless they exist.

        Raises:
            ClusterError: a step failed; the message contains the end of its output.
        """
        tools = Step(
            "Debian packages ipset iptables (apt-get install)",
            "seconds",
            lambda: _installed("ipset", "iptables"),
            lambda: self._install(["ipset", "iptables"]),
        )
        package = f"github.com/cloudnativelabs/kube-router/v2/cmd/kube-router@v{KUBE_ROUTER}"
        self._make([tools, self._go_step(self.kube_router, package)], lock)

    def container_steps(self) -> list[Step]:
        """Return the steps that install what `tests/containers` needs, which does not include Kubernetes."""
        needs = {
            "buildah": _installed("buildah"),
            "debian-archive-keyring": KEYRING.exists(),
            "debootstrap": _installed("debootstrap"),
            "iproute2": _installed("ip"),
            "iptables": _installed("iptables"),
            "libglib2.0-0": ctypes.util.find_library("glib-2.0") is not None,  # conmon needs this library.
        }
        return [
            self._debian_step([package for package, there in needs.items() if not there]),
            self._conda_step([f"docker-compose={COMPOSE}"], {"docker-compose": self.compose.name}),
            self._base_image_step(),
        ]

    def install_container_tools(self, *, lock: int) -> None:
        """Install buildah, `compose`, and the base image unless they exist.

        Raises:
            ClusterError: a step failed; the message contains the end of its output.
        """
        self._make(self.container_steps(), lock)

    def _make(self, steps: Sequence[Step], lock: int) -> None:
        self._lock = lock
        missing = [step for step in steps if not step.present()]
        if missing:
            report_progress(f"installing missing components in {self.home}:")
            for step in missing:
                report_progress(f"  {step.what} ({step.estimated_time})")
            self.bin.mkdir(parents=True, exist_ok=True)
        for step in missing:
            remove_tree(self._temporary)
            self._temporary.mkdir()
            begun = time.monotonic()
            step.make()
            report_progress(f"  {step.what}: done in {time.monotonic() - begun:.0f} s")
        remove_tree(self._temporary)
        (self.home / "used").touch()

    def _remove_unused(self) -> None:
        # Delete artifacts from other versions of the recipe that have not been used recently.
        for other in self.root.glob("*/used"):
            if other.parent != self.home and time.time() - other.stat().st_mtime > UNUSED_AFTER_DAYS * 86400:
                remove_tree(other.parent)

    def _steps(self, level: Level, *, kwok: bool) -> list[Step]:
        steps = [
            self._debian_step(self._missing_packages(level)),
            *(self._conda_step(specs, programs) for specs, programs in CONDA_ENVIRONMENTS.items()),
        ]
        if kwok:
            steps.append(self._go_step(self.bin / "kwok", f"sigs.k8s.io/kwok/cmd/kwok@v{KWOK}"))
        if level == "node":
            steps += [
                Step("the sandbox image", "seconds", self.pause_archive.exists, self._make_pause_image),
                self._base_image_step(),
            ]
        return steps

    # Debian

    def _debian_step(self, missing: Sequence[str]) -> Step:
        return Step(
            f"Debian packages {' '.join(missing)} (apt-get install)",
            "half a minute",
            lambda: not missing,
            lambda: self._install(missing),
        )

    def _missing_packages(self, level: Level) -> list[str]:
        needs: dict[str, bool] = {"openssl": _installed("openssl"), "iproute2": _installed("ip")}
        if level == "node":
            needs |= {
                "buildah": _installed("buildah"),
                "catatonit": _installed("catatonit"),
                "containerd": _installed("containerd", "ctr"),
                "containernetworking-plugins": cni_directory() is not None,
                "debian-archive-keyring": KEYRING.exists(),
                "debootstrap": _installed("debootstrap"),
                "nftables": _installed("nft"),
                "runc": _installed("runc"),
            }
        return [package for package, there in needs.items() if not there]

    def _install(self, packages: Sequence[str]) -> None:
        env = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        self._run("apt-get update", ["apt-get", "update"], env=env)
        # --no-remove: never remove another container engine's packages
        argv = ["apt-get", "install", "--yes", "--no-install-recommends", "--no-remove", *packages]
        self._run(f"apt-get install {' '.join(packages)}", argv, env=env)

    # conda-forge

    def _conda_step(self, specs: Sequence[str], programs: Mapping[str, str]) -> Step:
        def install() -> None:
            micromamba = _require("micromamba", MICROMAMBA_ADVICE)
            prefix = self._temporary / "environment"
            argv = [
                *(micromamba, "create", "--yes", "--override-channels", "--channel=conda-forge"),
                *(f"--root-prefix={self._temporary / 'mamba'}", f"--prefix={prefix}", *specs),
            ]
            # The programs only need the system's C library, so the environment is discarded afterward and
            # must not be listed among the user's own.
            self._run("micromamba create", argv, env=os.environ | {"MAMBA_REGISTER_ENVS": "false"})
            for packaged, name in programs.items():
                (prefix / "bin" / packaged).replace(self.bin / name)

        return Step(
            f"conda-forge packages {' '.join(specs)}",
            "seconds",
            lambda: all((self.bin / name).exists() for name in programs.values()),
            install,
        )

    # Go

    def _go_step(
        self, program: Path, package: str, *, module: Path | None = None, estimated_time: str = "2 minutes"
    ) -> Step:
        def install() -> None:
            go = _require("go", "https://go.dev/doc/install")
            # The user's GOPROXY, GOMODCACHE, GOCACHE and GOTOOLCHAIN still apply.
            env = os.environ | {"CGO_ENABLED": "0", "GOWORK": "off", "GOBIN": str(self._temporary)}
            argv = [go, "install", "-v", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", package]
            self._run(f"compiling {program.name}", argv, env=env, cwd=module or self._temporary)
            (built,) = self._temporary.iterdir()
            built.replace(program)

        return Step(f"{program.name}, compiled with Go", estimated_time, program.exists, install)

    def _extract_crds(self) -> None:
        go = _require("go", "https://go.dev/doc/install")
        argv = [go, "mod", "download", "-json", "github.com/cert-manager/cert-manager"]
        done = run(argv, env=os.environ | {"GOWORK": "off"}, cwd=self.sources / "cert-manager", timeout=300)
        files = sorted(Path(json.loads(done.stdout)["Dir"]).glob("deploy/crds/cert-manager.io_*.yaml"))
        manifest = self._temporary / "crds.yaml"
        manifest.write_text("\n---\n".join(file.read_text() for file in files))
        manifest.replace(self.cert_manager_crds)

    # Images

    def _make_pause_image(self) -> None:
        # catatonit is statically linked, and its -P option does the job of Kubernetes' pause program.
        shutil.copy(which("catatonit") or "catatonit", self._temporary)
        shutil.copy(self.sources / "image/Containerfile.pause", self._temporary / "Containerfile")
        self._run(
            "the sandbox image",
            self.buildah.build_command(self._temporary, PAUSE_IMAGE),
            env=self.buildah.env,
        )
        archive = self._temporary / "pause.tar"
        self.buildah.export(PAUSE_IMAGE, archive)
        archive.replace(self.pause_archive)

    def _base_image_step(self) -> Step:
        return Step(
            f"a stand-in for {BASE_IMAGE} (debootstrap)",
            "1 to 2 minutes",
            lambda: self.buildah.has(BASE_IMAGE),
            self._make_base_image,
        )

    def _make_base_image(self) -> None:
        _require("micromamba", MICROMAMBA_ADVICE)
        context = self._temporary / "context"
        context.mkdir()
        script = [
            str(self.sources / "image/base.sh"),
            str(context / "base.tar"),
            str(self._temporary / "work"),
            BASE_DEBIAN,
            BASE_PYTHON,
        ]
        mirror = _debian_mirror()
        self._run(
            "the base image",
            ["unshare", "--mount", *script, *([mirror] if mirror else [])],
            env=dict(os.environ),
        )
        shutil.copy(self.sources / "image/Containerfile.base", context / "Containerfile")
        command = self.buildah.build_command(context, BASE_IMAGE, "--tag", EXAMPLE_IMAGE)
        self._run("the base image", command, env=self.buildah.env)

    # Running

    def _run(
        self, what: str, argv: Sequence[str], *, env: Mapping[str, str], cwd: Path | None = None
    ) -> None:
        """Run a build command, log its output, and report progress periodically."""
        assert self._lock is not None
        with self.log.open("ab") as log:
            log.write(f"\n+ {' '.join(argv)}\n".encode())
            log.flush()
            start = log.tell()
            process = subprocess.Popen(
                list(argv),
                env={**env, "PATH": search_path()},
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                pass_fds=[self._lock],  # The child keeps the lock even if this process is killed.
            )
            begun = time.monotonic()
            try:
                while True:
                    try:
                        status = process.wait(HEARTBEAT)
                        break
                    except subprocess.TimeoutExpired:
                        report_progress(f"  {what}: {time.monotonic() - begun:.0f} s{self._progress(start)}")
            except BaseException:
                process.terminate()
                process.wait()
                raise
        if status:
            lines = self._printed_since(start)[-25:]
            raise CommandError(
                argv, f"exit status {status}; the full output is in {self.log}", "\n".join(lines), ""
            )

    def _printed_since(self, start: int) -> list[str]:
        with self.log.open("rb") as log:
            log.seek(start)
            return log.read().decode(errors="replace").splitlines()

    def _progress(self, start: int) -> str:
        lines = self._printed_since(start)
        return f", {len(lines)} lines of output, most recently: {lines[-1].strip()[:80]}" if lines else ""


def _require(program: str, instructions: str) -> str:
    found = which(program)
    if found is None:
        raise ClusterError(f"{program} is not on the PATH; to install it, see {instructions}")
    return found


def _installed(*programs: str) -> bool:
    return all(which(program) for program in programs)


def cni_directory() -> Path | None:
    """Return the directory of the CNI plugins."""
    return next((path for path in CNI_DIRECTORIES if (path / "bridge").exists()), None)


def _debian_mirror() -> str | None:
    """Return the Debian 12 mirror that apt uses, or None to use debootstrap's default."""
    argv = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Codename: bookworm", "Component: main"]
    try:
        found = run(argv).stdout.splitlines()
    except CommandError:
        return None
    return next((line for line in found if line.startswith(("http://", "https://", "file:/"))), None)
