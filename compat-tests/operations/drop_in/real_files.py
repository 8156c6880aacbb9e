"""Checks configuration files against the real servers that write them or start from them."""

from operations import conda
from operations.backups import real_servers
from operations.client import Connection
from operations.drop_in.directives import assert_settings, settings, write_file
from operations.drop_in.server import Server, new_folder
from operations.lab import wait_until
from operations.stage import Stage

UNUSUAL = [
    b"# caf\xe9",
    b"save",
    b"latency-tracking-info-percentiles",
    b"tcp-backlog 65536",
    b"log-format legacy",
    b"hash-max-listpack-value 1kb",
    b"repl-diskless-load flush-before-load",
    b"user default on nopass sanitize-payload ~* &* alldbs +@all",
    rb'user latin on ">caf\xe9" -commandlog (alldbs ~* +get)',
]
# Each line, and a part of its remedy.
REFUSED = {
    b"# comment\rrequirepass secret\r": "line endings",
    b"user limited on nopass db=0,1": "key patterns",
    b"requirepass caf\xe9": "UTF-8",
    rb'requirepass "caf\xe9"': "user directive",
    b"include */*.conf": "each directory",
    b"port 60000": "set cluster-port",
    b"maxmemory-policy allkeys-lrm": "allkeys-lru",
}


def unusual_lines(stage: Stage) -> None:
    file, users = stage.path("redis.conf"), stage.path("users.acl")
    file.write_bytes(b"\n".join([b"bind 127.0.0.1", *UNUSUAL]))
    connection = Server(stage, file, "--save", "--dir", new_folder(stage)).connect()
    assert_settings(connection, {"tcp-backlog": "65536", "latency-tracking-info-percentiles": ""})
    assert connection.pipeline([("AUTH", "latin", b"caf\xe9"), ("GET", "key")]) == ["OK", None]

    for line, remedy in REFUSED.items():
        file.write_bytes(b"bind 127.0.0.1\n" + line)
        error = stage.run([stage.binary, "convert-config", file], status=1)
        assert "line 2: " in error and remedy in error, f"{line!r}: {error}"

    users.write_bytes(b"# caf\xe9\n# comment\ruser default off\r")
    error = Server(stage, "--dir", new_folder(stage), "--aclfile", users).refusal()
    assert "users.acl:2: " in error and "users.acl:1" not in error, error


def rewritten_files(stage: Stage) -> None:
    """A node starts from a file into which a server has written all its settings, and rules for all its commands."""
    for package in real_servers.PACKAGES.values():
        folder, port = new_folder(stage), stage.port()
        file = write_file(folder, "server.conf", "bind 127.0.0.1", f"port {port}", f"dir {folder}", "logfile log")
        process = stage.spawn([conda.install(package) / package, file, "--enable-debug-command", "yes"])
        wait_until(f"{package} has started", lambda port=port: Connection(port)("PING") == "PONG")
        source = Connection(port)
        source("ACL", "SETUSER", "commands", *(b"+" + name for name in source("COMMAND", "LIST")))
        source("ACL", "SETUSER", "categories", *(b"+@" + name for name in source("ACL", "CAT")))
        source.pipeline([("SET", "key", package), ("SAVE",), ("DEBUG", "CONFIG-REWRITE-FORCE-ALL")])
        expected = {name: settings(source)[name] for name in ("timeout", "appendfsync", "tcp-backlog")}
        users = source("ACL", "USERS")
        process.terminate()
        process.wait(60)
        node = Server(stage, file, port=port).connect()
        assert_settings(node, expected)
        assert (node("GET", "key"), node("ACL", "USERS")) == (package.encode(), users)


SCENARIOS = [unusual_lines, rewritten_files]
