"""Builds the standalone image and provides a private Podman on which Docker Compose can run it.

`python -m tests.containers.engine [COMMAND...]` runs a command, or a shell, in which `docker-compose` and
`podman` use that engine. All containers and volumes are removed when the command exits. Run it as root, with
`PYTHONPATH=tests/cluster`. The containers have no internet access.
"""

import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.programs.debian_packages import unpacked
from tests.support.timeouts import LONG_TIMEOUT

from clusters.recipe import Recipe
from clusters.testbed import Testbed
from clusters.tools import cache_root, run, search_path, until

ROOT = Path(__file__).parents[2]
IMAGE = "rollbook/standalone"

# Installing Podman would add a network to /etc/cni/net.d, so these packages are only unpacked.
PACKAGES = ("podman", "crun", "conmon", "netavark", "aardvark-dns", "libyajl2")

CONTAINERS_CONF = """\
[containers]
cgroups = "disabled"
default_ulimits = []
log_driver = "k8s-file"

[network]
network_backend = "netavark"
network_config_dir = "{home}/networks"

[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
conmon_path = ["{home}/bin/conmon"]
helper_binaries_dir = ["{home}/bin"]
runtime = "crun"
runtimes = {{ crun = ["{home}/bin/crun"] }}
"""

# Podman reads the images directly from buildah's store, which saves copying them.
STORAGE_CONF = """\
[storage]
driver = "overlay"
graphroot = "{home}/storage"
runroot = "/run/containers/storage"
options = {{ additionalimagestores = ["{images}"] }}
"""


@dataclass(frozen=True)
class Engine:
    """A running Podman. Its socket and its published ports exist only in the namespaces of process `pid`."""

    pid: int
    env: dict[str, str]

    def command(self, *argv: str) -> list[str]:
        """Return a command line that runs `argv` in the engine's namespaces and the current directory."""
        namespaces = f"/proc/{self.pid}/ns"
        return [
            *("nsenter", f"--mount={namespaces}/mnt", f"--net={namespaces}/net"),
            *(f"--pid={namespaces}/pid_for_children", "env", f"--chdir={Path.cwd()}", *argv),
        ]

    def run(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run(self.command(*argv), env=self.env, timeout=LONG_TIMEOUT, check=check)


def prepare() -> Recipe:
    """Install the programs and build the image. Return the recipe, which stores the image and Compose."""
    testbed = Testbed()
    testbed.install_container_tools()
    for package in PACKAGES:
        unpacked(package)
    testbed.recipe.buildah.build(ROOT, IMAGE, "standalone")
    return testbed.recipe


@contextlib.contextmanager
def running_engine() -> Iterator[Engine]:
    recipe = prepare()
    # Overlay storage cannot be on another overlay file system, which /tmp often is in CI.
    with tempfile.TemporaryDirectory(dir=cache_root(), prefix="podman-") as directory:
        env = _configure(Path(directory), recipe)
        unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        script = Path(__file__).with_suffix(".sh")
        with subprocess.Popen([*unshare, script], env=env, stdin=subprocess.PIPE) as process:
            socket = Path(f"/proc/{process.pid}/root{env['DOCKER_HOST'].removeprefix('unix://')}")
            until(
                lambda: process.poll() is not None or socket.exists(), LONG_TIMEOUT, "Podman opens its socket"
            )
            assert process.returncode is None, f"{script} exited with status {process.returncode}"
            yield Engine(process.pid, env)


def _configure(home: Path, recipe: Recipe) -> dict[str, str]:
    """Write Podman's configuration to `home`, and return the environment that selects it."""
    programs = home / "bin"
    programs.mkdir()
    (programs / "docker-compose").symlink_to(recipe.compose)
    for name in ("podman", "conmon"):
        (programs / name).symlink_to(unpacked(name) / "usr/bin" / name)
    for name in ("netavark", "aardvark-dns"):
        (programs / name).symlink_to(unpacked(name) / "usr/lib/podman" / name)

    # Podman clears crun's environment, so a wrapper has to set the library path.
    (library,) = unpacked("libyajl2").glob("usr/lib/*/libyajl.so.2")
    crun = shlex.join(["env", f"LD_LIBRARY_PATH={library.parent}", str(unpacked("crun") / "usr/bin/crun")])
    (programs / "crun").write_text(f'#!/bin/sh\nexec {crun} "$@"\n')
    (programs / "crun").chmod(0o755)

    (home / "containers.conf").write_text(CONTAINERS_CONF.format(home=home))
    (home / "storage.conf").write_text(
        STORAGE_CONF.format(home=home, images=recipe.buildah.store / "storage")
    )
    # The user's environment is not inherited, because its proxy and Docker settings would affect the tests.
    return {
        "PATH": search_path(programs),
        "HOME": str(home),
        "LANG": "C.UTF-8",
        "TERM": os.environ.get("TERM", "dumb"),
        "CONTAINERS_CONF": str(home / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(home / "storage.conf"),
        "DOCKER_HOST": "unix:///run/rollbook-podman.sock",
    }


if __name__ == "__main__":
    with running_engine() as engine:
        sys.exit(subprocess.call(engine.command(*sys.argv[1:] or ["bash"]), env=engine.env))
