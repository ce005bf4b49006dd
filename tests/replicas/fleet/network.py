"""Emulated hosts on a virtual switch, with controlled link faults.

Each host is an unnamed network namespace that exists only while this process holds it open, so nothing is
left behind even if the tests crash.
"""

import contextlib
import ctypes
import itertools
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator

from fleet.wire import DelayedLink

PROGRAMS = ("ip", "nft", "nsenter", "unshare", "setpriv")

_CLONE_NEWNET = 0x40000000
_LIBC = ctypes.CDLL(None, use_errno=True)
_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"


def missing_prerequisites() -> str:
    """Return the reason that this machine cannot emulate a network, or an empty string if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not os.path.exists("/dev/net/tun"):  # noqa: PTH110
        return "/dev/net/tun does not exist"
    lacking = [name for name in PROGRAMS if shutil.which(name, path=_PATH) is None]
    return f"not installed: {', '.join(lacking)} (Debian: iproute2, nftables, util-linux)" if lacking else ""


class Host:
    """A network namespace for processes and sockets.

    Attributes:
        name: the host name.
        address: its current address.
        service: a stable virtual address, like the cluster IP of a Kubernetes Service.
    """

    def __init__(self, name: str, address: str, service: str) -> None:
        self.name = name
        self.address = address
        self.service = service
        with _restore_namespace():
            _check(_LIBC.unshare(_CLONE_NEWNET))
            self._namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    @property
    def path(self) -> str:
        """The path of the host's network namespace, which is valid while this process runs."""
        return f"/proc/{os.getpid()}/fd/{self._namespace}"

    def command(self, *argv: str) -> list[str]:
        """Wrap a command so that it runs on this host and is killed when the test process exits."""
        return ["setpriv", "--pdeathsig", "KILL", "nsenter", f"--net={self.path}", *argv]

    def run(self, *argv: str, given: str = "") -> str:
        """Run a program to completion on this host, and return its output."""
        done = subprocess.run(
            self.command(*argv), input=given, capture_output=True, text=True, check=False, env={"PATH": _PATH}
        )
        assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}\n{given}"
        return done.stdout

    @contextlib.contextmanager
    def inside(self) -> Iterator[None]:
        """Move this thread into the host's network namespace. New threads and processes inherit it."""
        with _restore_namespace():
            _check(_LIBC.setns(self._namespace, _CLONE_NEWNET))
            yield

    def socket(self, info: tuple) -> socket.socket:
        """Create a socket on this host. The signature matches aiohttp's ``socket_factory``."""
        family, kind, protocol, *_ = info
        with self.inside():
            return socket.socket(family, kind, protocol)

    def close(self) -> None:
        os.close(self._namespace)


class EmulatedNetwork:
    """A set of hosts connected to one switch.

    Packet loss is a fraction that is set per pair of hosts and per direction, where 1 cuts the link. Packets
    are dropped at the receiver, so the sender sees no error.
    """

    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}
        self._addresses = (f"10.77.{n // 250}.{n % 250 + 1}" for n in itertools.count())
        self._switch = Host("switch", "", "")
        self._switch.run("ip", "-batch", "-", given="link add bridge type bridge\nlink set bridge up\n")
        self._loss: dict[tuple[str, str], float] = {}
        self._slow: dict[str, DelayedLink] = {}

    def __enter__(self):
        return self

    def __exit__(self, *exc: object) -> None:
        for wire in self._slow.values():
            wire.close()
        for host in (*self.hosts.values(), self._switch):
            host.close()

    def host(self, name: str) -> Host:
        """Return the named host, creating it on first use."""
        if name not in self.hosts:
            number = len(self.hosts)
            host = self.hosts[name] = Host(name, next(self._addresses), f"10.96.0.{number + 1}")
            host.run("ip", "-batch", "-", given=(
                f"link add eth0 type veth peer name port{number} netns {self._switch.path}\n"
                f"address add {host.address}/16 dev eth0\n"
                "link set lo up\nlink set eth0 up\nroute add 10.96.0.0/16 dev eth0\n"
            ))  # fmt: skip
            self._switch.run(
                "ip", "-batch", "-", given=f"link set port{number} master bridge\nlink set port{number} up\n"
            )
            self._apply_rules()
        return self.hosts[name]

    def move(self, name: str) -> None:
        """Assign a new IP address to a host, as happens when a pod is recreated."""
        host = self.hosts[name]
        host.address = next(self._addresses)
        host.run("ip", "-batch", "-", given=(
            f"address flush dev eth0\naddress add {host.address}/16 dev eth0\n"
            "route add 10.96.0.0/16 dev eth0\n"
        ))  # fmt: skip
        self._apply_rules()

    # --- faults ---

    def lose(self, share: float, source: str, *targets: str, back: bool = True) -> None:
        """Drop a fraction of the packets from source to targets, and in reverse if ``back`` is set."""
        for target in targets:
            self._loss[source, target] = share
            if back:
                self._loss[target, source] = share
        self._apply_rules()

    def cut(self, source: str, *targets: str, back: bool = True) -> None:
        """Drop all packets from source to targets, and in reverse if ``back`` is set."""
        self.lose(1.0, source, *targets, back=back)

    def slow(self, seconds: float, *names: str) -> None:
        """Add latency to all traffic to and from the named hosts. This requires a running event loop."""
        for name in names:
            port = self._port(name)
            self._remove_delay(name)
            self._slow[name] = DelayedLink(self._switch, port, seconds)
            self._switch.run("ip", "-batch", "-", given=(
                f"link add {port}-c type bridge\nlink set {port} master {port}-c\n"
                f"link set {port}-a master {port}-c\nlink set {port}-b master bridge\n"
                f"link set {port}-a up\nlink set {port}-b up\nlink set {port}-c up\n"
            ))  # fmt: skip

    def heal(self) -> None:
        """Clear all network faults."""
        for name in list(self._slow):
            self._remove_delay(name)
        self._loss.clear()
        self._apply_rules()

    def _remove_delay(self, name: str) -> None:
        """Connect a host to the switch without a delay."""
        wire = self._slow.pop(name, None)
        if wire is not None:
            port = self._port(name)
            self._switch.run(
                "ip", "-batch", "-", given=f"link set {port} master bridge\nlink delete {port}-c\n"
            )
            wire.close()

    def _port(self, name: str) -> str:
        return f"port{list(self.hosts).index(name)}"

    def _apply_rules(self) -> None:
        """Write each host's rules for dropped packets and service addresses."""
        services = ", ".join(f"{host.service} : {host.address}" for host in self.hosts.values())
        for host in self.hosts.values():
            lost = "".join(
                f"    ip saddr {self.hosts[source].address} {_random_match(share)} drop\n"
                for (source, target), share in self._loss.items()
                if target == host.name and share
            )
            host.run("nft", "-f", "-", given=(
                "table ip faults\ndelete table ip faults\n"
                "table ip faults {\n"
                f"  chain arriving {{\n    type filter hook input priority -300\n{lost}  }}\n"
                "  chain services {\n    type nat hook output priority -100\n"
                f"    dnat to ip daddr map {{ {services} }}\n  }}\n}}\n"
            ))  # fmt: skip


def _random_match(share: float) -> str:
    return "" if share >= 1 else f"numgen random mod 10000 < {share * 10000:.0f}"


@contextlib.contextmanager
def _restore_namespace() -> Iterator[None]:
    """Restore the thread's current network namespace on exit."""
    here = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield
    finally:
        _check(_LIBC.setns(here, _CLONE_NEWNET))
        os.close(here)


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
