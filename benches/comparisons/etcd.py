"""A load generator for etcd.

It speaks just enough gRPC to send `Put`, because etcd's JSON gateway would add to the CPU time that is measured.
"""

import json
import random
import selectors
import socket
import struct
from collections.abc import Iterable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

TIMEOUT_S = 30

# The frame types and flags of HTTP/2.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
ACK, END_STREAM, END_HEADERS = 1, 1, 4
FRAME_HEAD_BYTES = 9
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

FIELDS = {b":method": b"POST", b":scheme": b"http", b":path": b"/etcdserverpb.KV/Put", b"content-type": b"application/grpc"}
# The first request adds the fields to HPACK's dynamic table, which starts at index 62. Later requests refer to them.
FIRST_HEADERS = b"".join(b"\x40%c%s%c%s" % (len(name), name, len(value), value) for name, value in FIELDS.items())
LATER_HEADERS = bytes(0x80 | 62 + age for age in reversed(range(len(FIELDS))))


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


class Client:
    """A connection with one request in flight."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(PREFACE + frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))
        self.stream, self.unread = 1, b""

    def put(self, key: bytes, value: bytes) -> None:
        """The key and the value must each be shorter than 128 bytes, so that their lengths take one byte."""
        message = b"\x0a%c%s\x12%c%s" % (len(key), key, len(value), value)
        headers = frame(HEADERS, END_HEADERS, self.stream, FIRST_HEADERS if self.stream == 1 else LATER_HEADERS)
        self.socket.sendall(headers + frame(DATA, END_STREAM, self.stream, struct.pack(">BI", 0, len(message)) + message))
        self.stream += 2

    def receive(self) -> bool:
        """Reads from the socket once, and returns whether that completed the response."""
        if not (received := self.socket.recv(4096)):
            raise RuntimeError("etcd closed a connection")
        self.unread += received
        is_complete = False
        while len(self.unread) >= (end := FRAME_HEAD_BYTES + int.from_bytes(self.unread[:3])):
            kind, flags, payload = self.unread[3], self.unread[4], self.unread[FRAME_HEAD_BYTES:end]
            self.unread = self.unread[end:]
            if kind in (RST_STREAM, GOAWAY):
                raise RuntimeError(f"etcd refused a request: {payload!r}")
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
            is_complete |= kind == HEADERS and bool(flags & END_STREAM)
        return is_complete


def status(port: int) -> Any:
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", "/v3/maintenance/status", "{}")
        return json.load(connection.getresponse())


def leader(ports: Iterable[int]) -> int | None:
    statuses = ((port, status(port)) for port in ports)
    return next((port for port, own in statuses if "leader" in own and own["leader"] == own["header"]["member_id"]), None)


def write(port: int, requests: int, clients: int, keys: int, value_bytes: int) -> None:
    """Writes random keys in a closed loop, and checks that each write has created a revision."""
    before, sent = int(status(port)["header"]["revision"]), 0
    with selectors.DefaultSelector() as selector, ExitStack() as sockets:
        idle = [Client(port) for _ in range(clients)]
        for client in idle:
            selector.register(sockets.enter_context(client.socket), selectors.EVENT_READ, client)
        while sent < requests or len(idle) < clients:
            while idle and sent < requests:
                idle.pop().put(b"key:%012d" % random.randrange(keys), random.randbytes(value_bytes))
                sent += 1
            if not (ready := selector.select(TIMEOUT_S)):
                raise RuntimeError(f"etcd did not respond for {TIMEOUT_S} s")
            idle += [entry.data for entry, _ in ready if entry.data.receive()]
    if (stored := int(status(port)["header"]["revision"]) - before) != requests:
        raise RuntimeError(f"etcd stored {stored} of {requests} writes")
