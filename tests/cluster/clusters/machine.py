"""Applies and reverts the changes that the testbed makes to the host.

Other clusters on the host must not be affected. Cgroups, mounts, sockets, network namespaces, and CNI results
are identified by the testbed's name or directory. That is not possible for the bridge, kube-proxy's nftables
tables, kube-router's rules, or sysctls, so the testbed records a claim before changing them. An existing
bridge or table without a claim is reported as an error and left untouched.
"""

import contextlib
import errno
import ipaddress
import json
import os
import re
import shutil
import socket
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from clusters.api import ClusterError
from clusters.daemons import boot_id, command_line, kill_all, process_ids
from clusters.tools import run, until, which

PROXY_TABLES = (("ip", "kube-proxy"), ("ip6", "kube-proxy"))
CONTAINER_LOG_LINKS = Path("/var/log/containers")
DEVICE_PLUGINS = Path("/var/lib/kubelet/device-plugins/kubelet.sock")
CNI_RESULTS = Path("/var/lib/cni/results")
SYSCTLS = ("net.ipv4.ip_forward", "net.bridge.bridge-nf-call-iptables")
SHIM_SOCKETS = Path("/run/containerd/s")
_LISTENING = "0A"
_POLICY_CHAIN = re.compile(r"KUBE-(ROUTER|POD-FW|NWPLCY)-")
_POLICY_SETS = ("KUBE-SRC-", "KUBE-DST-")


class Claims:
    """A write-ahead record of the host changes that must be reverted on shutdown."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def _read(self) -> dict[str, Any]:
        try:
            data = json.loads(self.path.read_text())
        except OSError, ValueError:
            return {}
        # Claims from an earlier boot are stale, because a reboot reverts the changes.
        return data if isinstance(data, dict) and data.get("boot") == boot_id() else {}

    def __contains__(self, what: str) -> bool:
        return what in self._read()

    def get(self, what: str) -> Any:
        """Return the value stored with a claim, or None if there is no such claim."""
        return self._read().get(what)

    def add(self, what: str, value: Any = True) -> None:
        """Record a claim unless it already exists."""
        claims = self._read()
        if what in claims:
            return
        self.path.parent.mkdir(parents=True, exist_ok=True)
        new = self.path.with_suffix(".new")
        new.write_text(json.dumps(claims | {"boot": boot_id(), what: value}))
        new.replace(self.path)

    def clear(self) -> None:
        """Delete all claims. Call this only after the changes have been reverted."""
        self.path.unlink(missing_ok=True)


# Ports


def require_port(port: int, owner: str) -> None:
    """Check that a daemon will be able to listen on a port.

    Raises:
        ClusterError: the port is in use. The message identifies the process if possible.
    """
    if _port_is_free(port):
        return
    if holder := port_holder(port):
        raise ClusterError(f"port {port}, which {owner} needs, is taken by {holder}")
    # An exiting process can hold a port after its descriptors have disappeared from /proc.
    until(
        lambda: _port_is_free(port),
        5,
        f"port {port}, which {owner} needs, is released by the process that holds it",
    )


def _port_is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("", port))
            probe.listen()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        return True


def port_holder(port: int) -> str | None:
    """Return the process that listens on a TCP port."""
    sockets = set()
    for table in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")):
        for line in table.read_text().splitlines()[1:] if table.exists() else ():
            fields = line.split()
            if int(fields[1].rpartition(":")[2], 16) == port and fields[3] == _LISTENING:
                sockets.add(f"socket:[{fields[9]}]")
    for pid in process_ids():
        with contextlib.suppress(OSError):
            if any(str(entry.readlink()) in sockets for entry in Path(f"/proc/{pid}/fd").iterdir()):
                return f"process {pid} ({' '.join(command_line(pid))[:80]})"
    return None


# Network


def make_bridge(claims: Claims, name: str, address: str, network: str) -> None:
    """Create the pod network bridge and assign the node's address to it."""
    wanted = ipaddress.ip_network(network)
    for route in json.loads(run(["ip", "-json", "-4", "route", "show"]).stdout or "[]"):
        destination = route["dst"]
        if route.get("dev") != name and destination != "default":
            # A broader route, such as a corporate 10.0.0.0/8, is fine: it still covers all other addresses.
            present = ipaddress.ip_network(destination)
            if isinstance(present, ipaddress.IPv4Network) and present.subnet_of(wanted):  # type: ignore[arg-type]
                raise ClusterError(
                    f"the pods' network {network} is in use: {destination} is routed to {route['dev']}"
                )
    exists = _has_interface(name)
    if exists and "bridge" not in claims:
        raise ClusterError(
            f"network interface {name} exists but was not created by this test cluster;"
            f" run `ip link delete {name}` if it is unused"
        )
    claims.add("bridge", name)
    if not exists:
        run(["ip", "link", "add", name, "type", "bridge"])
    run(["ip", "address", "replace", f"{address}/{wanted.prefixlen}", "dev", name])
    run(["ip", "link", "set", name, "up"])


def _has_interface(name: str) -> bool:
    return any(present == name for _, present in socket.if_nameindex())


def claim_proxy_tables(claims: Claims) -> None:
    """Claim kube-proxy's nftables tables, or fail if another kube-proxy created them."""
    present = [f"{family} {name}" for family, name in PROXY_TABLES if _table_exists(family, name)]
    if present and "nftables" not in claims:
        raise ClusterError(
            f"the nftables table `{present[0]}` exists: another kube-proxy runs on this machine,"
            f" or left it behind (if so, run `nft delete table {present[0]}`)"
        )
    claims.add("nftables")


def _table_exists(family: str, name: str) -> bool:
    nft = which("nft")
    return nft is not None and run([nft, "list", "table", family, name], check=False).returncode == 0


def set_sysctl(claims: Claims, name: str, value: str) -> None:
    """Set a kernel parameter, and record its old value."""
    path = Path("/proc/sys", *name.split("."))
    if not path.exists() and name.startswith("net.bridge."):
        run(["modprobe", "br_netfilter"], check=False)
    try:
        old = path.read_text().strip()
    except OSError as error:
        raise ClusterError(f"this kernel has no {name}, which pods' networking needs: {error}") from None
    if old != value:
        claims.add(f"sysctl {name}", old)
        path.write_text(value)


def undo_network(claims: Claims) -> None:
    """Undo the claimed changes of `make_bridge`, kube-proxy and `set_sysctl`."""
    if "nftables" in claims:
        for family, name in PROXY_TABLES:
            if _table_exists(family, name):
                run(["nft", "delete", "table", family, name])
    bridge = claims.get("bridge")
    if bridge and _has_interface(bridge):
        run(["ip", "link", "delete", str(bridge)])
    for name in SYSCTLS:
        old = claims.get(f"sysctl {name}")
        path = Path("/proc/sys", *name.split("."))
        if old is not None and path.exists():
            path.write_text(str(old))


def network_leftovers(claims: Claims) -> list[str]:
    """Return what `undo_network` and `undo_policy_rules` would undo."""
    found = []
    if "nftables" in claims:
        found += [
            f"nftables table {family} {name}" for family, name in PROXY_TABLES if _table_exists(family, name)
        ]
    if "policies" in claims and policy_rules():
        found.append("kube-router's rules")
    bridge = claims.get("bridge")
    if bridge and _has_interface(bridge):
        found.append(f"network interface {bridge}")
    for name in SYSCTLS:
        old = claims.get(f"sysctl {name}")
        path = Path("/proc/sys", *name.split("."))
        if old is not None and path.exists() and path.read_text().strip() != old:
            found.append(f"changed {name}")
    return found


# NetworkPolicies


def policy_rules() -> list[str]:
    """Return kube-router's iptables chains and rules, and its IP sets."""
    return [line for line in _filter_table() if _POLICY_CHAIN.search(line)] + _policy_sets()


def _filter_table() -> list[str]:
    return run(["iptables-save", "-t", "filter"]).stdout.splitlines()


def _policy_sets() -> list[str]:
    return [name for name in run(["ipset", "list", "-name"]).stdout.split() if name.startswith(_POLICY_SETS)]


def claim_policy_rules(claims: Claims) -> None:
    """Claim kube-router's rules, or fail if another kube-router created them."""
    if "policies" not in claims and (rules := policy_rules()):
        raise ClusterError(f"another kube-router runs on this machine, or left this behind: {rules[0]}")
    claims.add("policies", {"had_table": _table_exists("ip", "filter")})


def undo_policy_rules(claims: Claims) -> None:
    """Remove kube-router's rules and keep all others.

    `kube-router --cleanup-config` would also reset IPVS and routing, which the testbed does not own.
    """
    claim = claims.get("policies")
    if claim is None:
        return
    table = _filter_table()
    others = [line for line in table if not _POLICY_CHAIN.search(line)]
    if others != table:
        run(["iptables-restore"], input="\n".join(others) + "\n")
    for name in _policy_sets():
        run(["ipset", "destroy", name])
    is_empty = not any(line.startswith("-A") for line in others)
    if is_empty and not claim["had_table"] and _table_exists("ip", "filter"):
        run(["nft", "delete", "table", "ip", "filter"])


# Control groups


def cgroup_roots() -> list[Path]:
    """Return the cgroup mount points. cgroup v2 has one, and v1 has one per controller."""
    roots = []
    for mount in _mounts():
        if mount.kind in {"cgroup", "cgroup2"} and mount.point not in roots:
            roots.append(mount.point)
    return roots


def make_cgroup(name: str) -> None:
    """Create the parent cgroup for all containers, which the kubelet expects to exist."""
    for root in cgroup_roots():
        directory = root / name.strip("/")
        if (root / "cgroup.controllers").exists():
            # In cgroup v2, the parent must enable each controller for its children.
            for controller in (root / "cgroup.controllers").read_text().split():
                with contextlib.suppress(OSError):
                    (root / "cgroup.subtree_control").write_text(f"+{controller}")
        directory.mkdir(exist_ok=True)
        for setting in ("cpuset.cpus", "cpuset.mems"):
            # In cgroup v1, a new cpuset is empty and must be populated before use.
            if (
                (root / setting).exists()
                and (directory / setting).exists()
                and not (root / "cgroup.controllers").exists()
            ):
                (directory / setting).write_text((root / setting).read_text())


def cgroup_trees(name: str) -> list[Path]:
    """Return the cgroup's directory in each hierarchy where it exists."""
    return [tree for root in cgroup_roots() if (tree := root / name.strip("/")).is_dir()]


def cgroup_processes(name: str) -> set[int]:
    """Return the PIDs in a cgroup and its descendants."""
    pids: set[int] = set()
    for tree in cgroup_trees(name):
        for directory, _, _ in os.walk(tree):
            with contextlib.suppress(OSError):
                pids.update(map(int, (Path(directory) / "cgroup.procs").read_text().split()))
    return pids


def in_cgroup(pid: int, name: str) -> bool:
    """Return whether a process belongs to a cgroup or one of its descendants."""
    try:
        lines = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    except OSError:
        return False
    return any((line.split(":", 2)[2] + "/").startswith(name + "/") for line in lines)


def remove_cgroup(name: str) -> None:
    """Kill all processes in a cgroup and remove it."""
    for _ in range(20):  # a process may fork before it is killed
        pids = cgroup_processes(name)
        if not pids:
            break
        kill_all(pids, lambda pid: in_cgroup(pid, name))
    for tree in cgroup_trees(name):
        for directory, _, _ in os.walk(tree, topdown=False):
            with contextlib.suppress(OSError):
                Path(directory).rmdir()


# Containers


def shims(containerd_socket: Path) -> list[int]:
    """Return the shim processes between containerd and its containers. They outlive containerd."""
    return [pid for pid in process_ids() if _is_shim(pid, containerd_socket)]


def _is_shim(pid: int, containerd_socket: Path) -> bool:
    argv = command_line(pid)
    return bool(argv) and "containerd-shim" in argv[0] and str(containerd_socket) in argv


def remove_shims(containerd_socket: Path, state: Path) -> None:
    """Kill the shims and remove their sockets, which are outside containerd's directory."""
    kill_all(shims(containerd_socket), lambda pid: _is_shim(pid, containerd_socket))
    for note in state.glob("io.containerd.runtime.v2.task/*/*/address"):
        address = note.read_text().strip()
        path = Path(address.removeprefix("unix://"))
        if path.parent == SHIM_SOCKETS:
            path.unlink(missing_ok=True)


def claim_device_plugins(claims: Claims) -> None:
    """Claim the fixed path of the device plugin socket, or fail if another kubelet is using it."""
    if "device-plugins" not in claims:
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(OSError):
            probe.connect(str(DEVICE_PLUGINS))
            raise ClusterError(f"another kubelet runs on this machine: {DEVICE_PLUGINS} is in use")
    claims.add("device-plugins")


def undo_device_plugins(claims: Claims) -> None:
    """Remove the device plugin socket and the directories that the kubelet created for it."""
    if "device-plugins" in claims:
        DEVICE_PLUGINS.unlink(missing_ok=True)
        for directory in (DEVICE_PLUGINS.parent, DEVICE_PLUGINS.parent.parent):
            with contextlib.suppress(OSError):
                directory.rmdir()


def remove_runtime_files(pod_logs: Path, network: str, containerd: Path) -> None:
    """Remove the files that kubelet, CNI and containerd create at fixed paths."""
    for trace in [*container_log_links(pod_logs), *cni_results(network, containerd)]:
        trace.unlink(missing_ok=True)
    for directory in (
        CONTAINER_LOG_LINKS,
        CNI_RESULTS,
        CNI_RESULTS.parent,
        SHIM_SOCKETS,
        SHIM_SOCKETS.parent,
    ):
        with contextlib.suppress(OSError):  # The directory may be missing or still in use.
            directory.rmdir()


def cni_results(network: str, containerd: Path) -> list[Path]:
    """Return CNI's records of the testbed's pod networks and loopback interfaces."""
    results = list(CNI_RESULTS.glob(f"{network}-*"))
    for sandbox in containerd.glob("*/io.containerd.grpc.v1.cri/sandboxes/*"):
        results += CNI_RESULTS.glob(f"cni-loopback-{sandbox.name}-*")
    return results


def container_log_links(pod_logs: Path) -> list[Path]:
    """Return the kubelet's links to the testbed's pod logs."""
    links = CONTAINER_LOG_LINKS.iterdir() if CONTAINER_LOG_LINKS.is_dir() else ()
    return [link for link in links if link.is_symlink() and link.readlink().is_relative_to(pod_logs)]


def untracked_daemons(directory: Path, programs: Collection[str], recorded: Collection[int]) -> list[str]:
    """Return running daemons that use `directory` but whose records were deleted.

    Matching on the program name is not enough, because tests also run etcd in other directories.
    """
    found = []
    for pid in set(process_ids()).difference(recorded):
        argv = command_line(pid)
        program = Path(argv[0]) if argv else Path()
        if program.name in programs and any(str(directory) in word for word in argv[1:]):
            found.append(f"process {pid} ({program}), which is not tracked; stop it with `kill {pid}`")
    return found


# Mounts


class Mount:
    """One line of /proc/self/mountinfo."""

    def __init__(self, line: str) -> None:
        before, _, behind = line.partition(" - ")
        self.point = Path(_unescape(before.split()[4]))
        self.kind = behind.split()[0]


def _unescape(field: str) -> str:
    # Spaces and other special characters appear as octal escapes, such as \040.
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _mounts() -> Iterator[Mount]:
    return map(Mount, Path("/proc/self/mountinfo").read_text().splitlines())


def mounts_below(directory: Path) -> list[Path]:
    """Return the mount points at or below a directory, most recent first."""
    return [mount.point for mount in _mounts() if mount.point.is_relative_to(directory)][::-1]


def unmount_below(directory: Path) -> None:
    """Unmount everything at and under a directory. Busy mounts are detached."""
    for point in mounts_below(directory):
        if run(["umount", str(point)], check=False).returncode:
            run(["umount", "--lazy", str(point)], check=False)


def file_system_of(path: Path) -> str:
    """Return the type of a directory's file system."""
    best = max(
        (mount for mount in _mounts() if path.is_relative_to(mount.point)),
        key=lambda mount: len(mount.point.parts),
    )
    return best.kind


def remove_tree(directory: Path) -> None:
    """Unmount and remove a directory tree. Fail rather than delete the contents of a mount."""
    unmount_below(directory)
    if left := mounts_below(directory):
        raise ClusterError(f"cannot remove {directory}: failed to unmount {left[0]}")
    if directory.exists():
        shutil.rmtree(directory)
