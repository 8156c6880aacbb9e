"""A TCP relay on the loopback interface that gives its connections a round-trip time. It does not require root."""

import select
import socket
import threading
import time
from collections import deque
from contextlib import suppress

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16


def start(target_port: int, round_trip_s: float) -> int:
    """Starts a relay that runs until the process exits, and returns its port."""
    listener = socket.create_server((HOST, 0))
    threading.Thread(target=accept, args=(listener, target_port, round_trip_s / 2), daemon=True).start()
    return int(listener.getsockname()[1])


def accept(listener: socket.socket, target_port: int, delay_s: float) -> None:
    while True:
        caller, _ = listener.accept()
        try:
            target = socket.create_connection((HOST, target_port))
        except OSError:
            caller.close()
            continue
        for source, sink in ((caller, target), (target, caller)):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=forward, args=(source, sink, delay_s), daemon=True).start()


def forward(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
    """Delays each chunk without adding to the delay of later ones, until either side closes the connection."""
    in_transit: deque[tuple[float, bytes]] = deque()
    with suppress(OSError):
        while True:
            # Unlike poll and epoll, select does not round its timeout up to whole milliseconds.
            timeout = max(0.0, in_transit[0][0] - time.monotonic()) if in_transit else None
            if select.select([source], [], [], timeout)[0]:
                if not (chunk := source.recv(CHUNK_BYTES)):
                    break
                in_transit.append((time.monotonic() + delay_s, chunk))
            while in_transit and in_transit[0][0] <= time.monotonic():
                sink.sendall(in_transit.popleft()[1])
        sink.sendall(b"".join(chunk for _, chunk in in_transit))
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
