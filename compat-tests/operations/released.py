"""Opens the data directories in compat-tests/released/, and compares every key with what their release returned.

Each archive has the directory `data` of a single node that was killed with SIGKILL, and `expected.json`, which is the
result of `describe_all` just before that. The descriptions can therefore never change their format.
"""

import base64
import hashlib
import json
from pathlib import Path

from operations.backups import contents
from operations.client import Connection
from operations.drop_in.server import Server
from operations.runner import Scenario
from operations.stage import Stage

ARCHIVES = sorted((Path(__file__).resolve().parents[1] / "released").glob("*.tar.xz"))
# Longer strings are described by their length and the sum of their bytes.
LONG = 2000


def encoded(value: bytes) -> str:
    return base64.b64encode(value).decode()


def members(connection: Connection, kind: str, key: bytes) -> list:
    match kind:
        case "hash" if key.startswith(b"deadlines:"):
            fields = sorted(connection("HKEYS", key))
            deadlines = connection("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
            return list(zip(fields, connection("HMGET", key, *fields), deadlines, strict=True))
        case "hash":
            return sorted(contents.pairs(connection("HGETALL", key)).items())
        case "set":
            return sorted(connection("SMEMBERS", key))
        case "zset":
            return connection("ZRANGE", key, 0, -1, "WITHSCORES")
        case "list":
            return connection("LRANGE", key, 0, -1)
        case "stream":
            return [*connection("XRANGE", key, "-", "+"), connection("XPENDING", key, "workers")]
        case "ReJSON-RL":
            return [connection("JSON.GET", key)]
        case "MBbloom--":
            return [*connection("BF.MEXISTS", key, *(f"item {number}" for number in range(3000))), connection("BF.CARD", key)]
    raise AssertionError(f"{key} has the unknown type {kind}")


def describe(connection: Connection, key: bytes) -> list:
    kind, deadline = connection("TYPE", key), connection("PEXPIRETIME", key)
    if kind != "string":
        found = members(connection, kind, key)
        return [kind, len(found), hashlib.sha256(repr(found).encode()).hexdigest(), deadline]
    siblings = sorted(connection("DYN.GET", key)[1])
    # A later release may choose another sibling for GET.
    value = connection("GET", key) if len(siblings) == 1 else b""
    described = [encoded(each) if len(each) < LONG else f"{len(each)} bytes {sum(each)}" for each in siblings]
    return [described, encoded(value) if len(value) < LONG else len(value), deadline]


def describe_all(connection: Connection) -> dict[str, list]:
    descriptions = {}
    for database in range(16):
        connection("SELECT", database)
        descriptions |= {f"{database} {encoded(key)}": describe(connection, key) for key in contents.scan(connection)}
    return descriptions


def opens(archive: Path) -> Scenario:
    def scenario(stage: Stage) -> str:
        stage.run(["tar", "--extract", "--no-same-owner", "--file", archive])
        expected = json.loads((stage.folder / "expected.json").read_text())
        connection = Server(stage, "--dir", "data", "--bind", "127.0.0.1").connect()
        contents.assert_same(describe_all(connection), expected, archive.name)
        return f"{len(expected)} keys"

    scenario.__name__ = archive.name.removesuffix(".tar.xz")
    return scenario


SCENARIOS = [opens(archive) for archive in ARCHIVES]
assert SCENARIOS, "compat-tests/released/ has no archives"
