"""Extracts Debian packages into the cache without installing them."""

import fcntl
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.timeouts import LONG_TIMEOUT


class NoPackage(Exception):  # noqa: N818  # describes the environment rather than a bug
    """The package is unavailable. The message explains why."""


def unpacked(package: str) -> Path:
    """Return the root directory of the extracted package, downloading it on first use.

    Raises:
        NoPackage: The download failed.
    """
    cache = Path(os.environ.get("ROLLBOOK_CACHE") or Path.home() / ".cache/rollbook") / package
    cache.mkdir(parents=True, exist_ok=True)
    # Test workers take turns, because apt-get fails while another process is updating the package lists.
    with (cache.parent / "debian.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (cache / "root").exists():
            _fetch(package, cache)
    return cache / "root"


def _fetch(package: str, cache: Path) -> None:
    if shutil.which("apt-get") is None or shutil.which("dpkg-deb") is None:
        raise NoPackage(f"{package} is not installed, and downloading it requires apt-get and dpkg-deb")
    with tempfile.TemporaryDirectory(dir=cache) as name:
        here = Path(name)
        download = ("apt-get", "download", package)
        try:
            _run(*download, cwd=here)
        except NoPackage:
            # A new machine has no package lists yet, and an old one has outdated lists.
            if os.geteuid() != 0:
                raise
            _run("apt-get", "update", cwd=here)
            _run(*download, cwd=here)
        (archive,) = here.glob("*.deb")
        _run("dpkg-deb", "--extract", str(archive), "root", cwd=here)
        (here / "root").rename(cache / "root")


def _run(*argv: str, cwd: Path) -> None:
    done = subprocess.run(argv, cwd=cwd, capture_output=True, text=True, check=False, timeout=LONG_TIMEOUT)
    if done.returncode != 0:
        raise NoPackage(f"{' '.join(argv)}: {done.stderr.strip() or done.stdout.strip()}")
