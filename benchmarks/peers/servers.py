"""Starts Nacos, r-nacos, and the baseline for publishes.

The peers use their default settings, except for long heartbeat timeouts and the warning log level, which
match Rollbook's settings in the comparison.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.harness.process import Process, free_port

BUILDS: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rollbook" / "peers"
NACOS_VERSION: Final = "2.5.1"
R_NACOS_VERSION: Final = "0.8.8"

NACOS_JAR: Final = "target/nacos-server.jar"
NACOS_PORT: Final = 18_848

HEARTBEAT_TIMEOUT_SECONDS: Final = "3600"


def install_r_nacos() -> Path:
    """Return the path of r-nacos, installing it into ``~/.cache/rollbook/peers`` with Cargo if needed."""
    home = BUILDS / f"r-nacos-{R_NACOS_VERSION}"
    program = home / "bin" / "rnacos"
    if not program.exists():
        install = f"cargo install rnacos@{R_NACOS_VERSION} --locked --jobs 1".split()
        # A persistent target directory lets an interrupted build resume.
        unfinished = BUILDS / "cargo"
        subprocess.run([*install, "--root", str(home), "--target-dir", str(unfinished)], check=True)
        shutil.rmtree(unfinished)
    return program


class RNacos(Process):
    """r-nacos on free ports."""

    def __init__(self, program: Path) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-peer-")
        self.grpc_port = free_port()
        port = free_port()
        super().__init__(
            str(program),
            name="r-nacos",
            port=port,
            ready="/nacos/v1/console/health/readiness",
            python=False,
            environment={
                "RNACOS_DATA_DIR": self._directory.name,
                "RNACOS_SDK_HOST": "127.0.0.1",
                "RNACOS_HTTP_PORT": str(port),
                "RNACOS_GRPC_PORT": str(self.grpc_port),
                "RNACOS_HTTP_CONSOLE_PORT": "0",
                "RNACOS_NAMING_HEALTH_TIMEOUT_SECOND": HEARTBEAT_TIMEOUT_SECONDS,
                "RNACOS_NAMING_INSTANCE_TIMEOUT_SECOND": HEARTBEAT_TIMEOUT_SECONDS,
                "RUST_LOG": "warn",
            },
        )

    def stop_and_keep_data(self) -> None:
        super().stop()

    def stop(self) -> None:
        super().stop()
        self._directory.cleanup()


class Nacos(Process):
    """Standalone Nacos with its embedded database and the heap size from its startup script.

    It needs an isolated network, because it listens on all interfaces and uses ports at fixed offsets.

    Args:
        home: An unpacked release that contains ``conf/`` and ``target/nacos-server.jar``.
    """

    start_timeout = 300.0

    def __init__(self, home: Path) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-peer-")
        self.grpc_port = NACOS_PORT + 1000
        data = self._directory.name
        logging = Path(data) / "logback.xml"
        logging.write_text((home / "conf" / "nacos-logback.xml").read_text().replace('"INFO"', '"WARN"'))
        super().__init__(
            *(
                "java",
                "-Xms512m",
                "-Xmx512m",
                "-Xmn256m",
                "-Dnacos.standalone=true",
                "-Dnacos.server.ip=127.0.0.1",
            ),
            *(f"-Dnacos.home={data}", f"-Duser.home={data}", f"-Djava.io.tmpdir={data}"),
            *(f"-Dderby.stream.error.file={data}/derby.log", "-jar", str(home / NACOS_JAR)),
            f"--spring.config.additional-location=file:{home}/conf/",
            f"--logging.config={logging}",
            "--server.address=127.0.0.1",
            f"--server.port={NACOS_PORT}",
            f"--server.tomcat.basedir={data}",
            "--server.tomcat.accesslog.enabled=false",
            # By default, Tomcat closes a connection after 100 requests.
            "--server.tomcat.max-keep-alive-requests=-1",
            name="nacos",
            port=NACOS_PORT,
            ready="/nacos/v1/console/health/readiness",
            python=False,
        )

    def stop(self) -> None:
        super().stop()
        self._directory.cleanup()


class DurableBaseline(Process):
    """See :mod:`benchmarks.baselines.durable_server`."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="rollbook-peer-")
        port, path = free_port(), f"{self._directory.name}/requests.db"
        command = (sys.executable, "-m", "benchmarks.baselines.durable_server", str(port), path)
        super().__init__(*command, name="durable", port=port, ready="/")

    def stop(self) -> None:
        super().stop()
        self._directory.cleanup()
