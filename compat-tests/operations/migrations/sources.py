"""The servers that the scenarios migrate from."""

import time

from operations.backups import contents, real_servers
from operations.client import Connection, Refused
from operations.lab import wait_until
from operations.migrations import documentation
from operations.stage import Stage

SLOTS = 16384
USER, PASSWORD = "migrator", "source secret"


class Server:
    """One Redis or Valkey server. Calling it sends a command from the scenario's thread."""

    def __init__(self, stage: Stage, kind: str = real_servers.REDIS_7, *settings):
        self.stage, self.kind, self.folder, self.port = stage, kind, stage.path("redis"), stage.port()
        # By default, each full synchronization begins with a pause of five seconds.
        self.settings = ("--repl-diskless-sync-delay", 0, *settings)
        self.folder.mkdir()
        self.start()

    def start(self) -> None:
        self.process, self.connection = real_servers.start_in(self.stage, self.kind, self.folder, self.port, *self.settings)
        assert self.connection, f"{self.kind} did not start in {self.folder}"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def __call__(self, *words):
        return self.connection(*words)

    def url(self, user: str = "") -> str:
        return f"redis://{user}{'@' if user else ''}127.0.0.1:{self.port}"

    def read(self) -> contents.Contents:
        return contents.read(Connection(self.port), siblings=False)

    def statistic(self, name: str) -> int:
        return int(self.connection.info()[name])

    def break_links(self) -> None:
        """Closes the replication link, once there is one, and the connections of all other clients."""
        wait_until("a replica is connected", lambda: self("CLIENT", "KILL", "TYPE", "replica") > 0)
        self("CLIENT", "KILL", "TYPE", "normal")

    def add_user(self, *rules: str) -> None:
        """Creates USER with the documented permissions, followed by `rules`."""
        self("ACL", "SETUSER", USER, "on", f">{PASSWORD}", "~*", *(f"+{name}" for name in documentation.source_permissions()), *rules)

    def assert_nothing_denied(self) -> None:
        denied = [contents.pairs(entry)[b"object"] for entry in self("ACL", "LOG")]
        assert not denied, f"the documented permissions do not cover {denied}"


class Router:
    """A client that follows the redirections of a Redis Cluster."""

    def __init__(self, port: int):
        self.port = port
        self.connections: dict[int, Connection] = {}

    def __call__(self, *words):
        is_asking = False
        for _ in range(1000):
            if self.port not in self.connections:
                self.connections[self.port] = Connection(self.port)
            connection = self.connections[self.port]
            try:
                if is_asking:
                    connection("ASKING")
                return connection(*words)
            except Refused as error:
                kind = str(error).split()[0]
                if kind not in ("MOVED", "ASK"):
                    raise
                self.port, is_asking = int(str(error).rpartition(":")[2]), kind == "ASK"
                time.sleep(0.001)
        raise RuntimeError(f"{words[:2]} is redirected without end")


class Shards:
    """A Redis Cluster that starts with three shards."""

    def __init__(self, stage: Stage):
        self.stage = stage
        self.servers: list[Server] = []
        for index in range(3):
            self.add_shard(range(index * SLOTS // 3, (index + 1) * SLOTS // 3))
        self.port = self.servers[0].port
        self.router = Router(self.port)
        self.wait_until_agreed()

    def add_shard(self, slots: range = range(0)) -> Server:
        server = Server(self.stage, real_servers.REDIS_7, "--cluster-enabled", "yes", "--cluster-node-timeout", 60_000)
        server.add_user()
        if slots:
            server("CLUSTER", "ADDSLOTSRANGE", slots[0], slots[-1])
            server("CLUSTER", "SET-CONFIG-EPOCH", len(self.servers) + 1)
        for other in self.servers:
            server("CLUSTER", "MEET", "127.0.0.1", other.port)
        self.servers.append(server)
        return server

    def wait_until_agreed(self) -> None:
        def has_met_all(server: Server) -> bool:
            return server("CLUSTER", "NODES").count(b"master") == len(self.servers) and b"cluster_state:ok" in server("CLUSTER", "INFO")

        wait_until("the shards know each other", lambda: all(map(has_met_all, self.servers)), 120)

    def __call__(self, *words):
        return self.router(*words)

    def url(self, user: str = "") -> str:
        return self.servers[0].url(user)

    def break_links(self, index: int) -> None:
        self.servers[index].break_links()
        self.router = Router(self.port)

    def owner(self, slot: int) -> Server:
        port = next(primary[1] for first, last, primary, *_ in self.servers[0]("CLUSTER", "SLOTS") if first <= slot <= last)
        return next(server for server in self.servers if server.port == port)

    def move(self, key: str, to: Server | None = None, halfway=lambda: None) -> None:
        """Moves a key's slot, by default to the next shard. Calls `halfway` while both shards have some of its keys."""
        slot = self.servers[0]("CLUSTER", "KEYSLOT", key)
        old = self.owner(slot)
        new = to or self.servers[(self.servers.index(old) + 1) % len(self.servers)]
        new_id = new("CLUSTER", "MYID")
        new("CLUSTER", "SETSLOT", slot, "IMPORTING", old("CLUSTER", "MYID"))
        old("CLUSTER", "SETSLOT", slot, "MIGRATING", new_id)

        def move_keys(count: int) -> bool:
            if keys := old("CLUSTER", "GETKEYSINSLOT", slot, count):
                old("MIGRATE", "127.0.0.1", new.port, "", 0, 60_000, "REPLACE", "KEYS", *keys)
            return bool(keys)

        move_keys(4)
        halfway()
        while move_keys(4):
            pass
        for server in dict.fromkeys([new, old, *self.servers]):
            server("CLUSTER", "SETSLOT", slot, "NODE", new_id)

    def read(self) -> contents.Contents:
        entries = {}
        for server in self.servers:
            entries |= contents.read(Connection(server.port), siblings=False, databases=1)
        return entries
