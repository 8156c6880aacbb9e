"""The test client, extended for binary data and pipelines."""

from operations.client import Client, Refused

PIPELINE = 200


class Connection(Client):
    """Returns bulk strings as bytes."""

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
