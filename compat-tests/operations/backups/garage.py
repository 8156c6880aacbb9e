"""A real S3 server on loopback."""

import re
import secrets
import socket

from operations import conda
from operations.lab import wait_until
from operations.stage import Stage

BUCKET = "backups"
CONFIGURATION = """
metadata_dir = "{folder}/metadata"
data_dir = "{folder}/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{rpc_port}"
rpc_public_addr = "127.0.0.1:{rpc_port}"
rpc_secret = "{secret}"
[s3_api]
s3_region = "garage"
api_bind_addr = "127.0.0.1:{port}"
"""


class Garage:
    """Has one bucket. `environment` gives a subcommand the endpoint and static credentials."""

    def __init__(self, stage: Stage):
        self.stage, self.port, self.folder = stage, stage.port(), stage.path("garage")
        self.folder.mkdir()
        file = self.folder / "garage.toml"
        file.write_text(CONFIGURATION.format(folder=self.folder, port=self.port, rpc_port=stage.port(), secret=secrets.token_hex(32)))
        self.command = [conda.install("garage") / "garage", "--config", file]
        self.start()
        node = re.search("([0-9a-f]{64})@", self.admin("node", "id", "--quiet"))[1]
        self.admin("layout", "assign", "--zone", "here", "--capacity", "1G", node)
        self.admin("layout", "apply", "--version", "1")
        key, secret = "GK" + secrets.token_hex(12), secrets.token_hex(32)
        self.admin("key", "import", "--yes", key, secret)
        self.admin("bucket", "create", BUCKET)
        self.admin("bucket", "allow", "--read", "--write", BUCKET, "--key", key)
        self.repository = f"s3://{BUCKET}/some/prefix"
        self.environment = {
            "AWS_ENDPOINT": f"http://127.0.0.1:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "garage",
            "AWS_ACCESS_KEY_ID": key,
            "AWS_SECRET_ACCESS_KEY": secret,
        }

    def start(self) -> None:
        with (self.folder / "log").open("ab") as log:
            self.process = self.stage.spawn([*self.command, "server"], stdout=log, stderr=log)
        wait_until("Garage listens", lambda: socket.create_connection(("127.0.0.1", self.port)).close() is None)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def admin(self, *arguments: str) -> str:
        return self.stage.run([*self.command, *arguments])

    def count_objects(self) -> int:
        return int(re.search(r"Objects:\s+(\d+)", self.admin("bucket", "info", BUCKET))[1])
