"""Checks how a node reads the syntax and the directives of a redis.conf, and Redis's flags."""

import re
import subprocess
import tomllib
from pathlib import Path

from operations.backups import contents
from operations.client import Connection, Refused
from operations.drop_in.first_start import debian_file
from operations.drop_in.server import Server, new_folder
from operations.stage import Stage

PASSWORD = 'two "words" # \\ A'
SECRET = "hunter2"
# Each directive, and a word of its remedy.
REFUSED = {
    "replicaof 127.0.0.1 1": "migrate",
    "SLAVEOF 127.0.0.1 1": "migrate",
    f"rename-command CONFIG {SECRET}": "ACL",
    "loadmodule missing.so": "module",
    "min-replicas-to-write 1": r"\bw\b",
    "tls-auth-clients-user CN": "AUTH|password",
    "tls-replication yes": "tls-cluster",
    "databases 17": "16",
    "cluster-enabled yes": "seeds",
    f"requirepas {SECRET}": "unknown|requirepass",
}


def write_file(folder: Path, name: str, *lines: str) -> Path:
    (folder / name).write_text("".join(f"{line}\n" for line in lines))
    return folder / name


def settings(connection: Connection) -> dict[str, str]:
    return {name.decode(): value.decode() for name, value in contents.pairs(connection("CONFIG", "GET", "*")).items()}


def assert_settings(connection: Connection, expected: dict[str, str]) -> None:
    actual = settings(connection)
    differing = {name: (actual.get(name), value) for name, value in expected.items() if actual.get(name) != value}
    assert not differing, f"these settings differ (actual, expected): {differing}"


def error_of(connection: Connection, *request) -> str:
    connection.send(*request)
    reply = connection.receive()
    assert isinstance(reply, Refused), f"{request} returned {reply}"
    return str(reply)


def assert_converts(stage: Stage, file: Path, server: Server, *flags, password: str = "") -> None:
    """Replaces the running node with one that reads the converted file."""
    connection = server.connect(password)
    assert "convert-config" in error_of(connection, "CONFIG", "REWRITE")
    expected, users = settings(connection), connection("ACL", "LIST")
    server.stop()
    converted = stage.path("converted.toml")
    with converted.open("wb") as output:
        process = stage.spawn([stage.binary, "convert-config", file], stdout=output, stderr=subprocess.PIPE)
    errors = process.communicate(timeout=60)[1]
    assert process.returncode == 0, errors
    assert "127.0.0.1" in tomllib.loads(converted.read_text()).get("bind", "127.0.0.1")
    connection = Server(stage, converted, *flags, port=server.port).connect(password)
    assert_settings(connection, expected)
    assert connection("ACL", "LIST") == users
    assert connection("CONFIG", "REWRITE") == "OK"


def syntax(stage: Stage) -> None:
    folder, port, parts = new_folder(stage, "data with spaces"), stage.port(), new_folder(stage, "parts")
    write_file(parts, "1.conf", "slowlog-max-len 1", "maxclients 500")
    write_file(parts, "2.conf", "slowlog-max-len 2")
    write_file(parts, "3.disabled", "slowlog-max-len 3")
    included = write_file(stage.folder, "included.conf", "timeout 700", "tcp-keepalive 70", f"include {parts}/*.conf")
    lines = [
        "BIND 127.0.0.1",
        "  # A comment with an 'open quote",
        "",
        f"\tPort \t {port}  ",
        "timeout 1",
        f"include {included.name}",
        "tcp-keepalive 71",
        f"dir '{folder.name}'",
        r'requirepass "two \"words\" # \\ \x41"',
        "appendfsync ALWAYS",
        "maxmemory 1GB",
        "proto-max-bulk-len 2m",
        "availability-zone east",
        'notify-keyspace-events ""',
        "save 900 1",
        "save 300 10",
        "databases 8",
        "min-replicas-to-write 0",
        "unixsocket node.sock",
        "user alice on >first ~app:* +@read",
        'USER bob on ">with space" ~* +set',
        "client-output-buffer-limit normal 1mb 2kb 3",
        "client-output-buffer-limit pubsub 4mb 5kb 6",
    ]
    file = stage.folder / "redis.conf"
    text = b"\xef\xbb\xbf" + "\r\n".join(lines).encode()
    file.write_bytes(text)
    server = Server(stage, file.name, port=port)
    connection = server.connect(PASSWORD)
    expected = {
        "timeout": "700",
        "tcp-keepalive": "71",
        "slowlog-max-len": "2",
        "maxclients": "500",
        "appendfsync": "always",
        "maxmemory": str(2**30),
        "proto-max-bulk-len": "2000000",
        "zone": "east",
        "client-output-buffer-limit": "normal 1048576 2048 3 slave 268435456 67108864 60 pubsub 4194304 5120 6",
    }
    assert_settings(connection, expected)
    assert (folder / "node.sock").is_socket(), "a relative path does not start at dir"
    assert "NOAUTH" in error_of(Connection(port), "GET", "key")
    connection("AUTH", "bob", "with space")
    connection("SET", "app:key", "value")
    connection("AUTH", "alice", "first")
    assert connection("GET", "app:key") == b"value"
    assert "NOPERM" in error_of(connection, "GET", "other")
    assert_converts(stage, file, server, password=PASSWORD)
    assert file.read_bytes() == text


def converted_stock_file(stage: Stage) -> None:
    port = stage.port()
    flags = ["--port", port, "--dir", new_folder(stage), "--bind", "127.0.0.1"]
    assert_converts(stage, debian_file(), Server(stage, debian_file(), *flags, port=port), *flags)


def refused_directives(stage: Stage) -> None:
    folder = new_folder(stage)
    start = ["bind 127.0.0.1", f"dir {folder}", f"requirepass {SECRET}", f"masterauth {SECRET}"]

    def refusal(*lines: str) -> str:
        file = write_file(stage.folder, "redis.conf", *start, *lines)
        error = Server(stage, file).refusal() + stage.run([stage.binary, "convert-config", file], status=1)
        assert SECRET not in error, f"an error shows a password: {error}"
        return error

    def about(error: str, number: int, file: str = "redis.conf") -> str:
        found = [line for line in error.splitlines() if re.search(rf"{file}(:|,? line ){number}\b", line)]
        assert found, f"the error does not name line {number} of {file}: {error}"
        return found[0]

    error = refusal(*REFUSED)
    for number, (directive, remedy) in enumerate(REFUSED.items(), len(start) + 1):
        line = about(error, number)
        assert directive.split()[0].lower() in line.lower() and re.search(remedy, line), f"{directive} lacks its remedy: {line}"

    malformed = [f'requirepass "{SECRET}', f"requirepass {SECRET} {SECRET}", f"user carol on >{SECRET} nonsense", "maxmemory lots", "timeout"]
    error = refusal(*malformed)
    for number in range(len(malformed)):
        about(error, len(start) + 1 + number)

    inner = write_file(stage.folder, "inner.conf", "# The next line is wrong.", "no-such-directive 1")
    assert "no-such-directive" in about(refusal(f"include {inner}"), 2, inner.name)
    assert "absent.conf" in refusal(f"include {stage.folder}/absent.conf")
    loop = write_file(stage.folder, "loop.conf", f"include {stage.folder}/redis.conf")
    assert "include" in refusal(f"include {loop}")
    assert not list(folder.iterdir()), "a refused start wrote into dir"


def redis_flags(stage: Stage) -> None:
    flags = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru", "--save", "", "--appendonly", "no"]
    connection = Server(stage, "--dir", new_folder(stage), *flags).connect()
    assert_settings(connection, {"maxmemory": str(2**30), "maxmemory-policy": "allkeys-lru"})
    connection("CONFIG", "SET", "maxmemory", 1)
    assert connection("SET", "key", "value") == "OK"

    file = write_file(stage.folder, "redis.conf", "bind 127.0.0.1", "timeout 100", "maxclients 100")
    flags = ["--timeout", 200, "--save", 60, 1, "--loglevel", "warning", "--protected-mode", "no", "--logfile", ""]
    assert_settings(Server(stage, file, "--dir", new_folder(stage), *flags).connect(), {"timeout": "200", "maxclients": "100"})

    for flags in (["--loadmodule", "x"], ["--replicaof", "127.0.0.1", 1], ["--databases", 17], ["--no-such-flag", 1]):
        error = Server(stage, "--dir", new_folder(stage), *flags).refusal()
        assert flags[0].removeprefix("--") in error, error


def built_in_modules(stage: Stage) -> None:
    modules = ["loadmodule ./modules/rejson.so", 'loadmodule "/opt/my redis/redisbloom.so" INITIAL_SIZE 400 CF_MAX_EXPANSIONS 8']
    options = ["bf-error-rate 0.002", "bf-expansion-factor 3", "cf-bucket-size 4"]
    server = Server(stage, write_file(stage.folder, "redis.conf", "bind 127.0.0.1", *modules, *options), "--dir", new_folder(stage))
    connection = server.connect()
    assert "built in" in server.messages()
    connection("BF.INSERT", "explicit", "CAPACITY", 400, "ERROR", 0.002, "EXPANSION", 3, "ITEMS", "a")
    assert connection("BF.ADD", "add", "a") == 1 and connection("BF.MADD", "madd", "a", "a") == [1, 0]
    connection("BF.INSERT", "insert", "ITEMS", "a")
    connection("BF.RESERVE", "reserve", 0.002, 400)
    connection.pipeline(("BF.ADD", key, "a") for key in ["reserve", *["pipeline"] * 20])
    connection("EVAL", "return redis.call('BF.ADD', KEYS[1], 'a')", 1, "script")
    for key in connection("KEYS", "*"):
        assert connection("DUMP", key) == connection("DUMP", "explicit"), key
    connection("BF.INSERT", "own", "CAPACITY", 7, "ITEMS", "a")
    assert connection("BF.INFO", "own", "CAPACITY") == [7]

    flags = ["--loadmodule", "/lib/redisbloom.so", "ERROR_RATE", 0.1, "--loadmodule", "/lib/rejson.so"]
    assert_settings(Server(stage, "--dir", new_folder(stage), *flags).connect(), {"bf-error-rate": "0.1"})
    for wrong in (["--loadmodule", "/lib/redisearch.so"], ["--loadmodule", "redisbloom.so", "SIZE", 1], ["--bf-error-rate", 1]):
        assert wrong[0].removeprefix("--") in Server(stage, "--dir", new_folder(stage), *wrong, *flags).refusal()


def toml_named_conf(stage: Stage) -> None:
    file = write_file(stage.folder, "node.conf", "# Written in TOML.", 'bind = "127.0.0.1"', f'dir = "{new_folder(stage)}"', "timeout = 123")
    assert ".toml" in Server(stage, file).refusal()
    assert_settings(Server(stage, file.rename(file.with_suffix(".toml"))).connect(), {"timeout": "123"})


SCENARIOS = [syntax, converted_stock_file, refused_directives, redis_flags, built_in_modules, toml_named_conf]
