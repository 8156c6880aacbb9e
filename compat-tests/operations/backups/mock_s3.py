"""An S3 server in memory on loopback, with the faults that a real one cannot produce on demand."""

import re
import threading
import time
from contextlib import suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from operations.backups.subcommands import Subcommand
from operations.stage import Stage


class MockS3(ThreadingHTTPServer):
    """Has one bucket, whose objects are pairs of content and modification time."""

    request_queue_size = 64

    def __init__(self, stage: Stage) -> None:
        super().__init__(("127.0.0.1", stage.port()), Handler)
        self.stage = stage
        self.objects: dict[str, tuple[bytes, float]] = {}
        # The storage's clock is far from this machine's, which must not matter.
        self.clock_offset_s = -7200
        self.capacity = float("inf")
        self.forbidden_prefix: str | None = None
        # The numbers of requests that still get the status 503, and that get half a response.
        self.refusals = self.truncations = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()
        stage.callback(self.server_close)
        stage.callback(self.shutdown)

    def start(self, command: str, *options: object, port: int = 0, bucket: str = "bucket", **variables: str) -> Subcommand:
        """The explicit endpoint and keys keep the subcommand from contacting anything else."""
        environment = {
            "AWS_ENDPOINT": f"http://127.0.0.1:{port or self.server_port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
        }
        return Subcommand(self.stage, *command.split(), f"s3://{bucket}", *options, environment=environment | variables)

    def names(self, prefix: str) -> list[str]:
        return sorted(name for name in self.objects.copy() if name.startswith(prefix))

    def used_bytes(self) -> int:
        return sum(len(content) for content, _ in self.objects.copy().values())

    def expire_locks(self) -> None:
        self.clock_offset_s += 60


class Handler(BaseHTTPRequestHandler):
    server: MockS3

    def log_message(self, *_: object) -> None:
        pass

    def handle(self) -> None:
        # Scenarios kill the client.
        with suppress(ConnectionError):
            super().handle()

    def respond(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        if len(body := self.rfile.read(length)) < length:
            return
        status, content = self.execute(body)
        self.send_response(status)
        for name, value in {"Content-Length": str(len(content)), "ETag": '"1"', "Last-Modified": formatdate(usegmt=True)}.items():
            self.send_header(name, value)
        self.end_headers()
        if status == 200 and self.server.truncations > 0:
            self.server.truncations -= 1
            content = content[: len(content) // 2]
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = respond

    def execute(self, body: bytes) -> tuple[int, bytes]:
        storage, url = self.server, urlsplit(self.path)
        name = url.path.removeprefix("/bucket").lstrip("/")
        if storage.refusals > 0:
            storage.refusals -= 1
            return error(503, "SlowDown")
        if storage.forbidden_prefix and name.startswith(storage.forbidden_prefix):
            return error(403, "AccessDenied")
        if self.command == "PUT":
            if storage.used_bytes() + len(body) >= storage.capacity:
                return error(403, "QuotaExceeded")
            storage.objects[name] = (body, time.time() + storage.clock_offset_s)
            return 200, b""
        if self.command == "POST":
            [name] = re.findall("<Key>(.*?)</Key>", body.decode())
            storage.objects.pop(name, None)
            return 200, f"<DeleteResult><Deleted><Key>{name}</Key></Deleted></DeleteResult>".encode()
        if name:
            return (200, found[0]) if (found := storage.objects.get(name)) else error(404, "NoSuchKey")
        [prefix] = parse_qs(url.query)["prefix"]
        entries = (listed(name, *stored) for name, stored in sorted(storage.objects.copy().items()) if name.startswith(prefix))
        return 200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()


def error(status: int, code: str) -> tuple[int, bytes]:
    return status, f"<Error><Code>{code}</Code></Error>".encode()


def listed(name: str, content: bytes, modified: float) -> str:
    when = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(modified))
    return f"<Contents><Key>{name}</Key><Size>{len(content)}</Size><LastModified>{when}</LastModified></Contents>"
