"""Clients that give the servers their turns while they wait for replies."""

import re
import select
import socket
import time
from collections import deque
from collections.abc import Iterable

from loads import Command
from lockstep import Failed, Lockstep
from operations.client import Client

# The loads get only simple strings, integers, pairs of integers, hashes of ten fields, and bulk strings without line breaks.
REPLY = rb"(?:[+:].*|\*2\r\n:.*\n:.*|\*20(?:\r\n.*(?=\r)){40}|\$-1|\$\d+\r\n.*)\r\n"
ERROR = re.compile(rb"^-.*", re.MULTILINE)


def call(servers: Lockstep, port: int, *command: str | int) -> str:
    """Returns the text of a reply or an error."""
    client = Client("127.0.0.1", port)
    client.send(*command)
    for _ in range(1000):
        servers.pass_time()
        if select.select([client.socket], [], [], 0)[0]:
            return str(client.receive())
    raise Failed(f"port {port} did not reply to {command}")


class Clients:
    """Connections that are spread evenly over the ports, and are used in turn."""

    def __init__(self, servers: Lockstep, ports: list[int], count: int) -> None:
        self.servers = servers
        self.clients = [Client("127.0.0.1", ports[index % len(ports)]) for index in range(count)]
        for client in self.clients:
            client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def run(self, pipelines: Iterable[list[Command]], concurrency: int) -> int:
        """Keeps `concurrency` pipelines in flight until all have their replies. Returns the bytes received."""
        unsent, free = deque(pipelines), deque(self.clients)
        waiting: dict[socket.socket, tuple[Client, int, bytearray]] = {}
        total, deadline = 0, time.monotonic() + 600
        while unsent or waiting:
            while unsent and len(waiting) < concurrency:
                client, pipeline = free.popleft(), unsent.popleft()
                waiting[client.socket] = (client, len(pipeline), bytearray())
                for command in pipeline:
                    client.send(*command)
            if not self.servers.step():
                # The servers are waiting for a background thread or a timer.
                time.sleep(0.002)
            if concurrency == 1:
                self.servers.run_until_idle()
            for ready in select.select(list(waiting), [], [], 0)[0]:
                client, replies, received = waiting[ready]
                if receive(ready, received, replies):
                    total += len(received)
                    free.append(client)
                    del waiting[ready]
            if time.monotonic() > deadline:
                raise Failed("the commands took more than ten minutes")
        self.servers.run_until_idle()
        return total


def receive(connection: socket.socket, received: bytearray, replies: int) -> bool:
    """Appends the bytes that have arrived, and returns whether the replies are complete."""
    if not (data := connection.recv(65536)):
        raise Failed("a server closed a connection")
    received += data
    if error := ERROR.search(received):
        raise Failed(f"a command failed: {error[0].decode()}")
    return re.fullmatch(REPLY * replies, received) is not None
