"""Checks that the requests which release 0bff53c1 lacks are refused during an upgrade, and work after it."""

from pathlib import Path

from operations.client import Client, Refused
from operations.lab import wait_until
from operations.nodes import Node, free_ports, wait_until_met

REFUSAL = "finish the upgrade first"
CALL = "return redis.call(unpack(ARGV))"

# These succeed in this order, and create the keys in KEYS.
NEW_REQUESTS = """SET new:string 1 IFNE 0; INCREX new:string; MSETEX 1 new:string 5; BITOP ONE new:bits new:string;
    HSETEX new:hash EX 999 FIELDS 1 f v; HSCAN new:hash 0 NOVALUES; ZSCAN new:none 0 NOSCORES; ZUNION 1 new:none AGGREGATE COUNT;
    XADD new:stream IDMP producer 1 * f v; XTRIM new:stream MAXLEN 5 ACKED; XREAD STREAMS new:stream +;
    JSON.SET new:json $ {}; BF.ADD new:bloom item"""
KEYS = ("new:string", "new:bits", "new:hash", "new:stream", "new:json", "new:bloom")

# Their keys and values are only spelled like new options.
OLD_REQUESTS = "SET IFEQ IFNE EX 999; HSCAN NOVALUES 0 MATCH NOVALUES; ZUNION 2 AGGREGATE COUNT; XRANGE ACKED - +"

# The RDB types of a module's value and of hashes with field expiry.
NEW_PAYLOAD_TYPES = (7, 22, 24, 25)


def requests(text: str) -> list[list[str]]:
    return [line.split() for line in text.split(";")]


def assert_refused(client: Client, *words: object, error: str = REFUSAL) -> None:
    client.send(*words)
    reply = client.receive()
    assert isinstance(reply, Refused) and error in str(reply), f"{words} returned {reply!r} during the upgrade"


def verify_closed(upgraded: Node, outdated: Node) -> None:
    """Covers every Redis command on keys that only the upgraded node has, alone, in a transaction and in a script."""
    client, known = upgraded.client(), set(outdated.client()("COMMAND", "LIST"))
    refused = requests(NEW_REQUESTS)
    for name in set(client("COMMAND", "LIST")) - known:
        [[_, arity, *_, key_specifications, _]] = client("COMMAND", "INFO", name)
        if key_specifications and not name.startswith("dyn."):
            refused.append([*name.split("|"), *["1"] * abs(arity)][: abs(arity)])
    for words in refused:
        assert_refused(client, *words)
        assert_refused(client, "EVAL", CALL, 0, *words)
        client("MULTI")
        client("SET", KEYS[0], "queued")
        assert_refused(client, *words)
        assert_refused(client, "EXEC", error="EXECABORT")
    for kind in NEW_PAYLOAD_TYPES:
        assert_refused(client, "RESTORE", KEYS[0], 0, bytes([kind]))
    assert_refused(client, "DYN.RESTORE", KEYS[0], "FIELDS", "payload")
    assert_refused(client, "DYN.SET", KEYS[0], "{}", "CONTEXT", "json.0")
    assert client("EXISTS", *KEYS) == 0
    assert "7.2.4" in client("HELLO") and "redis_version:7.2.4" in client("INFO", "server")
    assert client("MODULE", "LIST") == []
    for words in requests(OLD_REQUESTS):
        client(*words)


def verify_open(nodes: list[Node]) -> None:
    for node in nodes:
        client = node.client()
        wait_until_open(client)
        for words in requests(NEW_REQUESTS):
            client(*words)
        assert client("DEL", *KEYS) == len(KEYS)


def wait_until_open(client: Client) -> None:
    def is_open() -> bool:
        client.send("DIGEST", "new:none")
        return client.receive() is None and "8.8.0" in client("HELLO")

    wait_until("new commands are accepted", is_open)


def verify_with_a_node_down(old: str, new: str, folder: str) -> None:
    """A node that is down blocks new commands until it has returned with the new release, and never afterwards."""
    Path(folder).mkdir()
    ports = free_ports(3)
    nodes = [Node(folder, port, ports, ("--partitions", "64")) for port in ports]

    def restart_without_the_last() -> Client:
        for node in nodes:
            node.end()
        for node in nodes[:2]:
            node.start(new)
        wait_until_met(nodes[:2])
        nodes[0].wait_until_ready()
        return nodes[0].client()

    try:
        for node in nodes:
            node.start(old)
        wait_until_met(nodes)
        assert_refused(restart_without_the_last(), "JSON.SET", "new:json", "$", "{}")
        nodes[2].start(new)
        registers = Path(nodes[0].folder, "registers")
        wait_until("the upgrade is recorded", lambda: registers.exists() and b"protocol-level" in registers.read_bytes())
        wait_until_open(restart_without_the_last())
    finally:
        for node in nodes:
            node.kill()
