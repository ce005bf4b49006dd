"""The drain guard's program, which delays SIGTERM in a Nacos client's pod if the sidecar is down.

Such a pod stays in service without its sidecar, but the kubelet sends SIGTERM as soon as a ``preStop`` hook
fails. The guard therefore binds the hook port at the pod's address and forwards requests to the sidecar. The
sidecar binds the wildcard address, so it receives requests directly if the guard is down. If the sidecar does
not complete a drain, the guard delays its response for as long as the drain could have taken. In case the
guard itself fails, it shares its sockets with the sidecar (see `shared_hooks` in the sidecar).

The webhook passes this source on the command line, so that it also runs in an older sidecar image. It must
use only the standard library, and as little of it as possible to save memory.
"""

import _thread
import os
import signal
import socket
import sys
import time

THREADS = 16
SHARING_ADDRESS = b"\0rollbook-hooks-%d"
HOOK_COMPLETED = b"HTTP/1.0 200 \r\n\r\n"
removal_until = 0.0
seen_ports: set[int] = set()


def share(target: bytes, *sockets: socket.socket) -> None:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sidecar:
            sidecar.connect(SHARING_ADDRESS % port)
            socket.send_fds(sidecar, [target + b" " + secret], [each.fileno() for each in sockets])
    except OSError:  # The sidecar is down, or it is an older version.
        pass


def forward(request: bytes, deadline: float) -> bytes:
    try:
        with socket.socket(family) as sidecar:
            sidecar.settimeout(max(0.1, deadline - time.monotonic()))
            sidecar.connect(("::1" if ":" in ip else "127.0.0.1", port))
            sidecar.sendall(request.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
            return b"".join(iter(lambda: sidecar.recv(65536), b""))
    except OSError:
        return b""


def has_closed(number: int) -> bool:
    """Return whether a port has stopped listening. A port that was never open does not indicate an exit."""
    for path in filter(os.path.exists, ("/proc/net/tcp", "/proc/net/tcp6")):
        # Listeners come first, and a small buffer keeps the kernel from walking the table of connections.
        with open(path, "rb", buffering=128) as table:  # noqa: PTH123
            if any(row[3] == b"0A" and int(row[1][-4:], 16) == number for row in map(bytes.split, table)):
                seen_ports.add(number)
                return False
    return number in seen_ports


def respond(connection: socket.socket) -> bytes:
    global removal_until  # noqa: PLW0603
    request = connection.recv(8192)
    target = request.split(b" ")[1]
    path, _, query = target.partition(b"?")
    if path == b"/stopping":  # The registry asks whether it should remove the instances at these ports.
        closed = [has_closed(int(number)) for number in query.split(b",")[:4]]
        is_stopping = time.monotonic() < removal_until or all(closed)
        return b"HTTP/1.0 %d \r\n\r\n" % (200 if is_stopping else 404)
    if secret not in request:  # Time out quickly, so that a frozen sidecar cannot tie up all threads.
        return forward(request, time.monotonic() + 3) or b"HTTP/1.0 503 \r\n\r\n"
    deadline = time.monotonic() + seconds
    while True:
        if request.startswith(b"GET /drain/wait"):
            share(target, connection)
        if response := forward(request, deadline + 2):
            return response
        if time.monotonic() >= deadline:
            return HOOK_COMPLETED
        if not query and removal_until < deadline:  # An auxiliary container does not drain the pod.
            os.write(1, b"the sidecar is down; delaying SIGTERM\n")
            removal_until = deadline
        time.sleep(0.2)


def serve() -> None:
    while True:
        try:
            with listener.accept()[0] as connection:
                connection.settimeout(2)
                connection.sendall(respond(connection))
                connection.shutdown(socket.SHUT_WR)  # The sidecar's copy would keep the connection open.
        except (OSError, ValueError, IndexError):
            pass


def share_listener() -> None:
    while True:
        own_end, other_end = socket.socketpair()
        with other_end:
            share(b"listener", listener, other_end)
        with own_end:
            own_end.recv(1)  # This returns when the sidecar exits.
        time.sleep(1)


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # Otherwise, any thread could receive it.
    port, seconds, ip = int(sys.argv[1]), float(sys.argv[2]), os.environ["ROLLBOOK_IP"]
    secret, family = os.environb[b"ROLLBOOK_DRAIN_SECRET"], socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        listener = socket.create_server((ip, port), family=family, reuse_port=True)
    except OSError as error:  # An older sidecar does not share its port.
        os.write(1, f"cannot guard the drain: {error}\n".encode())
    else:
        os.write(1, b"guarding the drain\n")
        listener.settimeout(3600)  # The sidecar's copy must not block, and the two copies share that flag.
        _thread.start_new_thread(share_listener, ())
        for _ in range(THREADS):
            _thread.start_new_thread(serve, ())
    signal.sigwait({signal.SIGTERM})
    os._exit(0)
