"""A TCP relay on loopback that stops at a chosen point in the traffic, so that a scenario can kill its client there."""

import socket
import threading
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

from operations.stage import Stage

# Each read counts as at least this much traffic, so that short exchanges are hit as well as bulk transfers.
READ_WEIGHT_MIN = 1024


class Relay(ThreadingTCPServer):
    """Forwards to a local port until the traffic in both directions reaches `limit`, and discards the rest."""

    daemon_threads = True

    def __init__(self, stage: Stage, target_port: int, limit: float = float("inf")) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.port, self.target_port, self.limit, self.traffic = self.server_address[1], target_port, limit, 0
        self.url = f"redis://127.0.0.1:{self.port}"
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()
        stage.callback(self.server_close)
        stage.callback(self.shutdown)

    def has_stopped(self) -> bool:
        return self.traffic >= self.limit

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while received := source.recv(16 * READ_WEIGHT_MIN):
                self.traffic += max(len(received), READ_WEIGHT_MIN)
                if not self.has_stopped():
                    target.sendall(received)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)


class Handler(BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            threading.Thread(target=self.server.forward, args=(target, self.request), daemon=True).start()
            self.server.forward(self.request, target)
