"""As much of a Redis client as is needed here."""

import socket

PIPELINE = 200


def encode(*words: object) -> bytes:
    """Returns a request in RESP."""
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded)


class Client:
    """One connection."""

    def __init__(self, host: str, port: int = 6379, patience: float = 10, password: str = ""):
        self.socket = socket.create_connection((host, port), patience)
        self.file = self.socket.makefile("rb")
        if password:
            self("AUTH", password)

    def send(self, *words) -> None:
        """Sends a request and does not wait for the answer."""
        self.socket.sendall(encode(*words))

    def __call__(self, *words):
        """Sends a request; gives the answer. An error is raised."""
        self.send(*words)
        answer = self.receive()
        if isinstance(answer, Refused):
            raise answer
        return answer

    def receive(self):
        """The next answer: text, a number, None, a list, or a `Refused`."""
        line = self.file.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the node closed the connection")
        kind, rest = line[:1], line[1:-2].decode()
        if kind == b"$":
            return None if rest == "-1" else self.file.read(int(rest) + 2)[:-2].decode(errors="replace")
        if kind == b"*":
            return [self.receive() for _ in range(int(rest))]
        if kind == b"-":
            return Refused(rest)
        return int(rest) if kind == b":" else rest


class Refused(Exception):
    """An error that the node answered."""


class Connection(Client):
    """A client on loopback that returns bulk strings as bytes, and has pipelines."""

    def __init__(self, port: int, database: int = 0, password: str = ""):
        super().__init__("127.0.0.1", port, patience=60, password=password)
        if database:
            self("SELECT", database)

    def receive(self):
        if self.file.peek(1)[:1] != b"$":
            return super().receive()
        length = int(self.file.readline()[1:])
        return None if length < 0 else self.file.read(length + 2)[:-2]

    def pipeline(self, requests) -> list:
        """Returns the replies, and raises the first error among them."""
        requests, replies = list(requests), []
        for start in range(0, len(requests), PIPELINE):
            batch = requests[start : start + PIPELINE]
            for request in batch:
                self.send(*request)
            replies += [self.receive() for _ in batch]
        for request, reply in zip(requests, replies, strict=True):
            if isinstance(reply, Refused):
                raise Refused(f"{reply} (in reply to {request[:2]})")
        return replies

    def info(self, section: str = "everything") -> dict[str, str]:
        return dict(line.split(":", 1) for line in self("INFO", section).decode().splitlines() if ":" in line)
