"""The testbed: a single-node Kubernetes cluster whose components run as ordinary processes on this machine.

It needs root, but no container engine. `recipe` installs the programs, `daemons` supervises the processes,
and `machine` reverts their changes to the machine. This module defines the processes, their startup order and
their readiness checks.
"""

import contextlib
import hashlib
import http.client
import json
import os
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

from clusters import logs, machine, pidfd
from clusters.api import ClusterError, Level, UnsupportedError
from clusters.daemons import Record, Supervisor, boot_id, fingerprint
from clusters.images import canonical
from clusters.recipe import EXAMPLE_IMAGE, KUBERNETES, PAUSE_IMAGE, SOURCES, Recipe, cni_directory
from clusters.tools import (
    CommandError,
    Kubectl,
    cache_root,
    locked,
    report_progress,
    run,
    search_path,
    until,
    which,
)

# These ports are chosen to avoid common defaults, the NodePort range, and the ephemeral range.
API_PORT = 26443
ETCD_PORT = 26379
ETCD_PEER_PORT = 26380
CONTROLLERS_PORT = 26257
SCHEDULER_PORT = 26259
KUBELET_PORT = 26250
KUBELET_HEALTH_PORT = 26248
PROXY_HEALTH_PORT = 26256
PROXY_METRICS_PORT = 26249
DNS_PORT = 26053
DNS_READY_PORT = 26181
KWOK_PORT = 26247

NODE = "rollbook-testbed"
"""The node's name. As on kind, it contains "rollbook", so searches for leftover objects must exclude it."""
BRIDGE = "rollbook0"
NETWORK = "rollbook-testbed"
POD_CIDR = "10.244.0.0/24"
NODE_ADDRESS = "10.244.0.1"
SERVICE_CIDR = "10.96.0.0/16"

NODE_DAEMONS = ("kubelet", "provisioner", "coredns", "kube-proxy", "containerd")
POLICY_DAEMON = "kube-router"
CONTROL_DAEMONS = ("kwok", "kube-scheduler", "kube-controller-manager", "kube-apiserver", "etcd")

LOCK_WAIT = 1800.0
"""Long enough for another process to finish a full build."""
UNRESPONSIVE_AFTER = 15.0
"""Seconds to wait before restarting a daemon that is running but unresponsive."""
# Unix socket paths are limited to 107 characters, and this is the longest one under the run directory.
LONGEST_SOCKET = "kubelet/pod-resources/kubelet.sock"


@dataclass(frozen=True, slots=True)
class Daemon:
    """One process of the cluster: its command line and its readiness check."""

    name: str
    argv: list[str]
    ready: Callable[[], bool]
    within: float = 60
    ports: tuple[int, ...] = ()
    configuration: tuple[Path, ...] = ()


class Testbed:
    """The testbed; see `clusters.api.Cluster`."""

    name = "testbed"
    __test__ = False  # Prevent pytest from collecting this class.

    def __init__(self, cache: Path | None = None) -> None:
        self.cache = cache or cache_root()
        self.state_dir = self.cache / "testbed"
        self.run_dir = self.state_dir / "run"
        self.recipe = Recipe(self.state_dir, self.cache)
        self.supervisor = Supervisor(self.run_dir / "pid", self.run_dir / "log")
        self.claims = machine.Claims(self.run_dir / "claims.json")
        # Membership in this cgroup identifies the testbed's containers.
        self.cgroup = f"/rollbook-testbed-{hashlib.sha256(str(self.run_dir).encode()).hexdigest()[:8]}"
        self._tls: ssl.SSLContext | None = None

    @property
    def kubeconfig(self) -> Path:
        return self._pki / "admin.kubeconfig"

    @property
    def bin_dir(self) -> Path:
        return self.recipe.bin

    @property
    def _pki(self) -> Path:
        return self.run_dir / "pki"

    @property
    def _conf(self) -> Path:
        return self.run_dir / "conf"

    @property
    def _socket(self) -> Path:
        return self.run_dir / "containerd.sock"

    def etcd(self) -> Path:
        """Return the latest release of etcd, and compile it on first use."""
        # Check before locking, because starting or stopping the cluster holds the lock for minutes.
        if not self.recipe.newest_etcd.exists():
            with self._exclusive("building etcd") as lock:
                self.recipe.build_newest_etcd(lock=lock)
        return self.recipe.newest_etcd

    def chart_etcd(self) -> Path:
        """Return etcd at the version that the chart installs, and compile it on first use."""
        if not self.recipe.chart_etcd.exists():
            with self._exclusive("building the chart's etcd") as lock:
                self.recipe.build_chart_etcd(lock=lock)
        return self.recipe.chart_etcd

    def traefik(self) -> Path:
        """Return Traefik, and install it on first use."""
        if not self.recipe.traefik.exists():
            with self._exclusive("installing Traefik") as lock:
                self.recipe.install_traefik(lock=lock)
        return self.recipe.traefik

    def cert_manager(self) -> tuple[Path, Path]:
        """Return cert-manager's controller and the manifest of its CRDs, and build them on first use."""
        files = self.recipe.cert_manager, self.recipe.cert_manager_crds
        if not all(file.exists() for file in files):
            with self._exclusive("building cert-manager") as lock:
                self.recipe.build_cert_manager(lock=lock)
        return files

    def gateway_api(self) -> Path:
        """Return the directory of the Gateway API's CRDs, and download them on first use."""
        if not self.recipe.gateway_api.exists():
            with self._exclusive("downloading the Gateway API") as lock:
                self.recipe.install_gateway_api(lock=lock)
        return self.recipe.gateway_api

    def install_container_tools(self) -> None:
        """Install what is needed to build images and run Compose files. This does not start the cluster."""
        if not all(step.present() for step in self.recipe.container_steps()):
            with self._exclusive("installing the container tools") as lock:
                self.recipe.install_container_tools(lock=lock)

    @contextlib.contextmanager
    def network_policies_enforced(self) -> Iterator[None]:
        """Enforce NetworkPolicies with kube-router. If the caller is killed, `down` removes the rules."""
        with self._exclusive("installing kube-router") as lock:
            self.recipe.install_kube_router(lock=lock)
        machine.claim_policy_rules(self.claims)
        try:
            self._bring_up(self._kube_router())
            yield
        finally:
            self.supervisor.stop(POLICY_DAEMON)
            machine.undo_policy_rules(self.claims)

    # Startup

    def up(self, level: Level, *, kwok: bool = False) -> None:
        """Install missing programs, start the daemons, and restart any that are unresponsive."""
        self._check_prerequisites()
        with self._exclusive("bringing the test cluster up") as lock:
            self.recipe.build(level, kwok=kwok, lock=lock)
            begun = time.monotonic()
            started = self._up(level, kwok=kwok)
        if started:
            took = time.monotonic() - begun
            report_progress(
                f"Kubernetes {KUBERNETES} is up ({level}); started {', '.join(started)} in {took:.1f} s"
            )

    def _up(self, level: Level, *, kwok: bool) -> list[str]:
        pki = [str(SOURCES / "pki.sh"), str(self._pki), NODE_ADDRESS, NODE, str(API_PORT)]
        # Start from scratch if the recipe changed or the machine rebooted, since etcd runs without fsync.
        origin = f"{boot_id()} {self.recipe.key} {self.cgroup} {fingerprint(pki, [SOURCES / 'pki.sh'])}"
        note = self.run_dir / "origin"
        if self.run_dir.exists() and not (note.exists() and note.read_text() == origin):
            if self.running():
                report_progress("recreating the cluster because the testbed version has changed")
            self._down(wipe=True)
        self.run_dir.mkdir(exist_ok=True)
        note.write_text(origin)
        machine.make_bridge(self.claims, BRIDGE, NODE_ADDRESS, POD_CIDR)
        run(pki, timeout=60)
        started = self._bring_up(self._etcd())
        started += self._bring_up(self._api_server())
        started += self._bring_up(
            self._controller_manager(), self._scheduler(), *([self._kwok()] if kwok else [])
        )
        # Pods are rejected until the default service account exists.
        until(
            lambda: self._api_get("/api/v1/namespaces/default/serviceaccounts/default") is not None,
            60,
            "the controller manager creates the default service account",
        )
        if level == "node":
            started += self._node_up()
        return started

    def _node_up(self) -> list[str]:
        begun = time.time()
        machine.claim_proxy_tables(self.claims)
        machine.claim_device_plugins(self.claims)
        machine.set_sysctl(self.claims, "net.ipv4.ip_forward", "1")
        machine.set_sysctl(self.claims, "net.bridge.bridge-nf-call-iptables", "1")
        self.claims.add("cgroup", self.cgroup)
        machine.make_cgroup(self.cgroup)
        self._write_node_configuration()
        started = self._bring_up(self._containerd())
        if PAUSE_IMAGE not in self._ctr("images", "list", "--quiet").split():
            self._ctr("images", "import", str(self.recipe.pause_archive), timeout=60)
        self._load_image(EXAMPLE_IMAGE)  # The node cannot pull images.
        manifest = (self._conf / "node.yaml").read_text()
        applied = self._conf / "node.applied"
        if not applied.exists() or applied.read_text() != manifest:
            Kubectl(self).apply(manifest)
            applied.write_text(manifest)
        started += self._bring_up(self._kubelet(), self._kube_proxy(), self._coredns(), self._provisioner())
        # Ignore any node status reported by a previous kubelet process.
        since = begun if started else 0
        until(
            lambda: self._node_ready(since),
            90,
            f"node {NODE} is Ready (see {self.supervisor.logs}/kubelet.log)",
        )
        return started

    def _node_ready(self, since: float = 0) -> bool:
        answer = self._api_get(f"/api/v1/nodes/{NODE}")
        conditions = json.loads(answer)["status"].get("conditions", []) if answer else []
        return any(
            item["type"] == "Ready"
            and item["status"] == "True"
            and datetime.fromisoformat(item["lastHeartbeatTime"]).timestamp() >= int(since)
            for item in conditions
        )

    def _bring_up(self, *daemons: Daemon) -> list[str]:
        """Start or restart daemons as needed, wait until they are ready, and return the names started."""
        started = [daemon.name for daemon in daemons if self._ensure_started(daemon)]
        for daemon in daemons:
            if daemon.name not in started and not self._wait_until_ready(daemon, UNRESPONSIVE_AFTER):
                report_progress(f"{daemon.name} is unresponsive; restarting it")
                self.supervisor.stop(daemon.name)
                self._ensure_started(daemon)
                started.append(daemon.name)
        for daemon in daemons:
            if not self._wait_until_ready(daemon, daemon.within):
                log = self.supervisor.logs / f"{daemon.name}.log"
                how = "is not ready" if self.supervisor.find(daemon.name) else "exited"
                raise ClusterError(
                    f"{daemon.name} {how}; the end of {log}:\n{self.supervisor.tail(daemon.name)}"
                )
        return started

    def _ensure_started(self, daemon: Daemon) -> bool:
        wanted = fingerprint(daemon.argv, daemon.configuration)
        record = self.supervisor.find(daemon.name)
        if record is not None and record.recipe == wanted:
            return False
        if record is not None:
            self.supervisor.stop(daemon.name)
        for port in daemon.ports:
            machine.require_port(port, daemon.name)
        self.supervisor.start(daemon.name, daemon.argv, recipe=wanted, env=self._daemon_env)
        return True

    def _wait_until_ready(self, daemon: Daemon, within: float) -> bool:
        """Wait for a daemon to become ready. Return False if it exits or the wait times out."""

        def settled() -> bool:
            return daemon.ready() or self.supervisor.find(daemon.name) is None

        try:
            until(settled, within, daemon.name, interval=0.05)
        except ClusterError:
            return False
        return self.supervisor.find(daemon.name) is not None

    @property
    def _daemon_env(self) -> dict[str, str]:
        # Do not inherit the environment: proxy and Go variables would change the cluster's behavior.
        return {"PATH": search_path(self.recipe.bin), "HOME": str(self.run_dir), "LANG": "C.UTF-8"}

    def _check_prerequisites(self) -> None:
        if os.geteuid() != 0:
            raise ClusterError("the testbed runs a kubelet and needs root")
        if len(f"{self.run_dir}/{LONGEST_SOCKET}") > 107:
            raise ClusterError(
                f"{self.run_dir} is too long for the sockets in it; set ROLLBOOK_CACHE to a shorter path"
            )
        self.state_dir.mkdir(parents=True, exist_ok=True)
        if machine.file_system_of(self.state_dir.resolve()) == "overlay":
            raise ClusterError(
                f"{self.state_dir} is on an overlay file system, on which images cannot be unpacked;"
                " set ROLLBOOK_CACHE to a directory on a disk"
            )

    def _exclusive(self, purpose: str) -> contextlib.AbstractContextManager[int]:
        return locked(self.state_dir / "lock", purpose=purpose, wait=LOCK_WAIT)

    # Daemon definitions

    def _program(self, name: str) -> str:
        return str(self.recipe.bin / name)

    def _etcd(self) -> Daemon:
        client, peer = f"http://127.0.0.1:{ETCD_PORT}", f"http://127.0.0.1:{ETCD_PEER_PORT}"
        argv = [
            self._program("etcd"),
            "--name=testbed",
            f"--data-dir={self.run_dir}/etcd",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=testbed={peer}",
            "--unsafe-no-fsync",  # `_up` discards the data after a reboot.
            "--logger=zap",
            "--log-level=warn",
        ]
        return Daemon(
            "etcd", argv, lambda: _get(f"{client}/health") is not None, ports=(ETCD_PORT, ETCD_PEER_PORT)
        )

    def _api_server(self) -> Daemon:
        pki = self._pki
        argv = [
            self._program("kube-apiserver"),
            f"--etcd-servers=http://127.0.0.1:{ETCD_PORT}",
            "--bind-address=0.0.0.0",
            f"--secure-port={API_PORT}",
            f"--advertise-address={NODE_ADDRESS}",
            f"--service-cluster-ip-range={SERVICE_CIDR}",
            f"--tls-cert-file={pki}/apiserver.crt",
            f"--tls-private-key-file={pki}/apiserver.key",
            f"--client-ca-file={pki}/ca.crt",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            f"--service-account-key-file={pki}/sa.pub",
            f"--service-account-signing-key-file={pki}/sa.key",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--allow-privileged=true",
            # Streaming lists need etcd 3.4.31 or later. With the packaged etcd, they would make every watch
            # without a resource version fail.
            "--feature-gates=WatchList=false",
            f"--kubelet-client-certificate={pki}/kubelet-client.crt",
            f"--kubelet-client-key={pki}/kubelet-client.key",
            f"--kubelet-certificate-authority={pki}/ca.crt",
            "--kubelet-preferred-address-types=InternalIP",
            f"--requestheader-client-ca-file={pki}/front.crt",
            "--requestheader-allowed-names=front-proxy-client",
            "--requestheader-extra-headers-prefix=X-Remote-Extra-",
            "--requestheader-group-headers=X-Remote-Group",
            "--requestheader-username-headers=X-Remote-User",
            f"--proxy-client-cert-file={pki}/front-client.crt",
            f"--proxy-client-key-file={pki}/front-client.key",
            "--max-requests-inflight=800",
            "--max-mutating-requests-inflight=400",
        ]
        return Daemon(
            "kube-apiserver", argv, lambda: self._api_get("/readyz") is not None, within=90, ports=(API_PORT,)
        )

    def _controller_manager(self) -> Daemon:
        pki, kubeconfig = self._pki, f"{self._pki}/kube-controller-manager.kubeconfig"
        argv = [
            self._program("kube-controller-manager"),
            f"--kubeconfig={kubeconfig}",
            f"--authentication-kubeconfig={kubeconfig}",
            f"--authorization-kubeconfig={kubeconfig}",
            "--bind-address=127.0.0.1",
            f"--secure-port={CONTROLLERS_PORT}",
            f"--service-account-private-key-file={pki}/sa.key",
            f"--root-ca-file={pki}/ca.crt",
            "--use-service-account-credentials=true",
            f"--cluster-signing-cert-file={pki}/ca.crt",
            f"--cluster-signing-key-file={pki}/ca.key",
            "--leader-elect=false",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
            "--concurrent-deployment-syncs=10",
            # The default would create a directory in /usr/libexec.
            f"--flex-volume-plugin-dir={self.run_dir}/kubelet-plugins",
        ]
        probe = f"https://127.0.0.1:{CONTROLLERS_PORT}/healthz"
        return Daemon(
            "kube-controller-manager", argv, lambda: _get(probe) is not None, ports=(CONTROLLERS_PORT,)
        )

    def _scheduler(self) -> Daemon:
        kubeconfig = f"{self._pki}/kube-scheduler.kubeconfig"
        argv = [
            self._program("kube-scheduler"),
            f"--kubeconfig={kubeconfig}",
            f"--authentication-kubeconfig={kubeconfig}",
            f"--authorization-kubeconfig={kubeconfig}",
            "--bind-address=127.0.0.1",
            f"--secure-port={SCHEDULER_PORT}",
            "--leader-elect=false",
            "--kube-api-qps=500",
            "--kube-api-burst=1000",
        ]
        probe = f"https://127.0.0.1:{SCHEDULER_PORT}/healthz"
        return Daemon("kube-scheduler", argv, lambda: _get(probe) is not None, ports=(SCHEDULER_PORT,))

    def _kwok(self) -> Daemon:
        argv = kwok_command(self._program("kwok"), self.kubeconfig, NODE_ADDRESS)
        probe = f"http://127.0.0.1:{KWOK_PORT}/healthz"
        return Daemon("kwok", argv, lambda: _get(probe) is not None, ports=(KWOK_PORT,))

    def _containerd(self) -> Daemon:
        configuration = self._conf / "containerd.toml"
        argv = [which("containerd") or "containerd", "--config", str(configuration)]
        return Daemon("containerd", argv, self._containerd_ready, configuration=(configuration,))

    def _containerd_ready(self) -> bool:
        if not self._socket.exists():
            return False
        with contextlib.suppress(ClusterError):
            self._ctr("images", "list", "--quiet", timeout=5)
            return True
        return False

    def _kubelet(self) -> Daemon:
        configuration = self._conf / "kubelet.yaml"
        argv = [
            self._program("kubelet"),
            f"--config={configuration}",
            f"--kubeconfig={self._pki}/kubelet.kubeconfig",
            f"--root-dir={self.run_dir}/kubelet",
            f"--cert-dir={self.run_dir}/kubelet/pki",
            f"--hostname-override={NODE}",
            f"--node-ip={NODE_ADDRESS}",
            "--node-labels=testbed/real=true",
        ]
        probe = f"http://127.0.0.1:{KUBELET_HEALTH_PORT}/healthz"
        return Daemon(
            "kubelet",
            argv,
            lambda: _get(probe) is not None,
            ports=(KUBELET_PORT, KUBELET_HEALTH_PORT),
            configuration=(configuration,),
        )

    def _kube_proxy(self) -> Daemon:
        configuration = self._conf / "kube-proxy.yaml"
        argv = [self._program("kube-proxy"), f"--config={configuration}"]
        # Use /livez because /healthz also depends on the node, which may not be ready yet.
        probe = f"http://127.0.0.1:{PROXY_HEALTH_PORT}/livez"
        return Daemon(
            "kube-proxy",
            argv,
            lambda: _get(probe) is not None,
            ports=(PROXY_HEALTH_PORT, PROXY_METRICS_PORT),
            configuration=(configuration,),
        )

    def _coredns(self) -> Daemon:
        configuration = self._conf / "Corefile"
        argv = [self._program("coredns"), "-conf", str(configuration)]
        probe = f"http://127.0.0.1:{DNS_READY_PORT}/ready"
        return Daemon(
            "coredns",
            argv,
            lambda: _get(probe) is not None,
            ports=(DNS_PORT, DNS_READY_PORT),
            configuration=(configuration,),
        )

    def _provisioner(self) -> Daemon:
        script = Path(__file__).with_name("provisioner.py")
        # A copy in the run directory outlives the checkout that started the cluster.
        copy = self._conf / script.name
        _write(copy, script.read_text())
        argv = [
            os.path.realpath(sys.executable),
            str(copy),
            str(API_PORT),
            str(self._pki),
            f"{self.run_dir}/volumes",
        ]
        # Claims wait for the provisioner, so nothing depends on its readiness.
        return Daemon("provisioner", argv, lambda: True, configuration=(copy,))

    def _kube_router(self) -> Daemon:
        # Run only the firewall, which opens no port. kube-network-policies is not an option, because it needs
        # the nftables `queue` statement, which some kernels lack.
        argv = [
            str(self.recipe.kube_router),
            f"--kubeconfig={self.kubeconfig}",
            f"--hostname-override={NODE}",
            f"--service-cluster-ip-range={SERVICE_CIDR}",
            *("--run-firewall=true", "--run-router=false", "--run-service-proxy=false"),
            *("--enable-cni=false", "--health-port=0"),
        ]
        return Daemon(POLICY_DAEMON, argv, lambda: bool(machine.policy_rules()))

    def _write_node_configuration(self) -> None:
        values = {
            "RUN": str(self.run_dir),
            "RUNC": which("runc") or "runc",
            "CNI_BIN": str(cni_directory()),
            "NODE": NODE,
            "NODE_ADDRESS": NODE_ADDRESS,
            "BRIDGE": BRIDGE,
            "NETWORK": NETWORK,
            "CGROUP": self.cgroup,
            "POD_CIDR": POD_CIDR,
            "KUBELET_PORT": str(KUBELET_PORT),
            "KUBELET_HEALTH_PORT": str(KUBELET_HEALTH_PORT),
            "PROXY_HEALTH_PORT": str(PROXY_HEALTH_PORT),
            "PROXY_METRICS_PORT": str(PROXY_METRICS_PORT),
            "DNS_PORT": str(DNS_PORT),
            "DNS_READY_PORT": str(DNS_READY_PORT),
        }
        (self._conf / "cni").mkdir(parents=True, exist_ok=True)
        for name in ("podlogs", "kubelet-plugins"):
            (self.run_dir / name).mkdir(exist_ok=True)
        for template in sorted((SOURCES / "node").iterdir()):
            text = template.read_text()
            for name, value in values.items():
                text = text.replace(f"@{name}@", value)
            folder = self._conf / "cni" if template.suffix == ".conflist" else self._conf
            _write(folder / template.name, text)
        # Keep pods from inheriting the host's name servers.
        _write(self._conf / "resolv.conf", "nameserver 127.0.0.1\n")

    # Queries

    def _api_get(self, path: str) -> bytes | None:
        """Send a GET request to the API server as the administrator. Return None on failure."""
        if self._tls is None:
            if not (self._pki / "admin.crt").exists():
                return None
            self._tls = ssl.create_default_context(cafile=str(self._pki / "ca.crt"))
            self._tls.load_cert_chain(self._pki / "admin.crt", self._pki / "admin.key")
        return _get(f"https://127.0.0.1:{API_PORT}{path}", self._tls)

    def _ctr(self, *args: str, timeout: float = 30) -> str:
        argv = ["ctr", "--address", str(self._socket), "--namespace", "k8s.io", *args]
        return run(argv, timeout=timeout).stdout

    def status(self) -> list[str]:
        """Report the state of each daemon, the API server, and the node."""
        running = self.supervisor.running()
        lines = [f"testbed, Kubernetes {KUBERNETES}, in {self.state_dir}"]
        lines += [
            f"{name}: running, process {running[name].pid}" if name in running else f"{name}: not running"
            for name in (*reversed(CONTROL_DAEMONS), *reversed(NODE_DAEMONS))
        ]
        if "kube-apiserver" in running:
            lines.append(f"API server: {'ready' if self._api_get('/readyz') is not None else 'not ready'}")
        if "kubelet" in running:
            lines.append(f"node {NODE}: {'ready' if self._node_ready() else 'not ready'}")
        return lines

    def running(self) -> Mapping[str, Record]:
        return self.supervisor.running()

    # Shutdown

    def down(self, *, wipe: bool = False) -> None:
        """Stop the cluster and revert its host changes. Keep objects and images unless `wipe` is set.

        Pods are killed abruptly, as in a power failure. Their controllers restore them on the next start.
        """
        if not self.run_dir.exists():
            return
        if os.geteuid() != 0:
            raise ClusterError("only root can take the testbed down")
        with self._exclusive("taking the test cluster down"):
            self._down(wipe=wipe)

    def _down(self, *, wipe: bool) -> None:
        # Stop the kubelet and containerd first so that they cannot restart containers.
        for name in (*NODE_DAEMONS, POLICY_DAEMON):
            self.supervisor.stop(name)
        if cgroup := self.claims.get("cgroup"):
            machine.remove_cgroup(str(cgroup))
        machine.remove_shims(self._socket, self.run_dir / "containerd/state")
        for name in CONTROL_DAEMONS:
            # A graceful API server shutdown would wait a minute for open watches.
            self.supervisor.stop(name, grace=1 if name == "kube-apiserver" else 5)
        machine.unmount_below(self.run_dir)
        machine.undo_policy_rules(self.claims)
        machine.undo_network(self.claims)
        machine.undo_device_plugins(self.claims)
        machine.remove_runtime_files(self.run_dir / "podlogs", NETWORK, self.run_dir / "containerd")
        if left := self.leftovers():
            raise ClusterError(f"failed to clean up the test cluster: {'; '.join(left)}")
        self.claims.clear()
        self._tls = None
        for name in ("containerd/state", "runc", "cni", "pid", "podlogs"):
            machine.remove_tree(self.run_dir / name)
        for path in self.run_dir.glob("containerd.sock*"):
            path.unlink()
        if wipe:
            machine.remove_tree(self.run_dir)
            machine.remove_tree(self.state_dir / "tools")

    def leftovers(self) -> list[str]:
        """List the processes and other host resources that have not been cleaned up."""
        found = [f"daemon {name} (process {record.pid})" for name, record in self.running().items()]
        recorded = {record.pid for record in self.running().values()}
        found += machine.untracked_daemons(self.run_dir, {*NODE_DAEMONS, *CONTROL_DAEMONS}, recorded)
        found += [f"shim process {pid}" for pid in machine.shims(self._socket)]
        found += [f"mount {point}" for point in machine.mounts_below(self.run_dir)]
        found += [f"log link {link}" for link in machine.container_log_links(self.run_dir / "podlogs")]
        found += [f"file {path}" for path in machine.cni_results(NETWORK, self.run_dir / "containerd")]
        if cgroup := self.claims.get("cgroup"):
            found += [f"control group {tree}" for tree in machine.cgroup_trees(str(cgroup))]
        found += machine.network_leftovers(self.claims)
        if "device-plugins" in self.claims and machine.DEVICE_PLUGINS.exists():
            found.append(f"socket {machine.DEVICE_PLUGINS}")
        return found

    # Images

    def build_images(self, context: Path, images: Mapping[str, str]) -> dict[str, str]:
        """Build with buildah and import changed images into containerd."""
        with self._exclusive("building images"):
            if self.supervisor.find("containerd") is None:
                raise ClusterError("loading images requires a node: bring the cluster up at level node first")
            if not images:
                return {}
            first, *others = images.items()
            # Build one image first so that the rest can reuse the shared stages.
            self._build_and_load(context, *first)
            with ThreadPoolExecutor(2) as pool:
                for done in [pool.submit(self._build_and_load, context, *image) for image in others]:
                    done.result()
        return {tag: tag for tag in images}

    def _build_and_load(self, context: Path, tag: str, target: str) -> None:
        begun = time.monotonic()
        report_progress(f"building image {tag}")
        self.recipe.buildah.build(context, tag, target)
        self._load_image(tag)
        report_progress(f"built and loaded image {tag} in {time.monotonic() - begun:.1f} s")

    def _load_image(self, tag: str) -> None:
        buildah = self.recipe.buildah
        if not self._is_on_node(canonical(tag), buildah.image_id(tag)):
            with tempfile.NamedTemporaryFile(dir=buildah.store, suffix=".tar") as archive:
                known = self._ctr("content", "list", "--quiet").split()
                buildah.export(tag, Path(archive.name), known=known)
                try:
                    self._ctr("images", "import", archive.name, timeout=300)
                except CommandError:
                    # containerd may have garbage-collected a layer since we listed them.
                    buildah.export(tag, Path(archive.name))
                    self._ctr("images", "import", archive.name, timeout=300)

    def _is_on_node(self, name: str, image_id: str | None) -> bool:
        """Return whether containerd has the image with this ID under this name."""
        lines = self._ctr("images", "list").splitlines()[1:]
        digests = {fields[0]: fields[2] for line in lines if (fields := line.split())}
        return name in digests and digests[name] == digests.get(f"sha256:{image_id}")

    # Node access

    def collect_logs(self, dest: Path) -> None:
        """Save the daemon logs, plus the diagnostics available through the API."""
        logs.copy_tails(self.supervisor.logs, dest / "daemons")
        (dest / "status.txt").write_text("\n".join(self.status()) + "\n")
        if self.supervisor.find("kube-apiserver"):
            logs.collect(self, dest)

    def node_pid(self, pod: str, container: str, namespace: str) -> int:
        """Look up the container's host PID in containerd."""
        identity = logs.running_container(Kubectl(self), pod, container, namespace)
        for line in self._ctr("tasks", "list").splitlines()[1:]:
            task, pid, state = line.split()[:3]
            if task == identity and state in {"RUNNING", "PAUSED"}:
                return int(pid)
        raise ClusterError(
            f"containerd has no running task of container {container} of pod {namespace}/{pod}"
        )

    def host_signal(self, pid: int, sig: int) -> None:
        """Send a signal after checking that the process belongs to a testbed container."""
        descriptor = pidfd.open_process(pid)
        try:
            if not machine.in_cgroup(pid, self.cgroup):
                raise ClusterError(f"process {pid} is not in one of the test cluster's containers")
            pidfd.send_signal(descriptor, sig)
        finally:
            os.close(descriptor)

    def node_exec(self, *argv: str, timeout: float = 30) -> str:
        if self.supervisor.find("kubelet") is None:
            raise UnsupportedError("the testbed has no node now: bring it up at level node first")
        return run(argv, timeout=timeout).stdout


def kwok_command(program: str, kubeconfig: Path, node_address: str) -> list[str]:
    """Return the command that runs kwok to simulate nodes labeled `type=kwok`."""
    return [
        program,
        f"--kubeconfig={kubeconfig}",
        "--manage-all-nodes=false",
        "--manage-nodes-with-label-selector=type=kwok",
        f"--node-ip={node_address}",
        "--cidr=10.200.0.0/16",
        "--node-lease-duration-seconds=40",  # Keep nodes ready if the host stalls briefly.
        f"--server-address=127.0.0.1:{KWOK_PORT}",
    ]


def _write(path: Path, text: str) -> None:
    """Write a file only if it differs: kube-proxy exits when its configuration file is touched."""
    if not path.exists() or path.read_text() != text:
        path.write_text(text)


def _get(url: str, tls: ssl.SSLContext | None = None) -> bytes | None:
    """Return the body of a successful response on loopback, otherwise None."""
    parts = urlsplit(url)
    assert parts.hostname is not None
    connection: http.client.HTTPConnection
    if parts.scheme == "https":
        # Skip verification for loopback health checks, because the daemons use self-signed certificates.
        unverified = ssl._create_unverified_context() if tls is None else tls
        connection = http.client.HTTPSConnection(parts.hostname, parts.port, timeout=5, context=unverified)
    else:
        connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=5)
    try:
        connection.request("GET", parts.path)
        answer = connection.getresponse()
        return answer.read() if answer.status == http.HTTPStatus.OK else None
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()
