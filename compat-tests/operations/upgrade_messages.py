"""Checks that any mix of releases delivers each message and keyspace event once, in the order of its connection."""

from operations.lab import wait_until
from operations.nodes import Node

SCRIPT = "redis.call('LPOP', KEYS[1]) redis.call('PUBLISH', ARGV[1], KEYS[1])"
# With this many keys, every node is likely to be the executor of one.
KEYS = [f"feed:{number}" for number in range(12)]
CHANNEL = "__keyspace@0__:feed:news"


def verify(nodes: list[Node]) -> None:
    clients, subscribers = [node.client() for node in nodes], [node.client() for node in nodes]
    clients[0]("CONFIG", "SET", "notify-keyspace-events", "Kl")
    wait_until("events are enabled", lambda: all(client("CONFIG", "GET", "notify-keyspace-events")[1] for client in clients))
    for subscriber in subscribers:
        subscriber("PSUBSCRIBE", "__keyspace@0__:feed:*")
    expected = [*(message for key in KEYS for message in ("rpush", "lpop", key)), "end"]
    for client in clients:
        for key in KEYS:
            client("RPUSH", key, "x")
            client("EVAL", SCRIPT, 1, key, CHANNEL)
        client("PUBLISH", CHANNEL, "end")
        for subscriber in subscribers:
            received = [subscriber.receive()[3] for _ in expected]
            assert received == expected, received
    clients[0]("CONFIG", "SET", "notify-keyspace-events", "")
