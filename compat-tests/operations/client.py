"""As much of a Redis client as is needed here."""

import socket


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
