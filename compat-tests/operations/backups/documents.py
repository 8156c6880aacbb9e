"""JSON documents in backups, exports, imports and migrations."""

import json
import socket
from contextlib import suppress
from pathlib import Path

from operations.backups.relay import Relay
from operations.backups.subcommands import (
    Subcommand,
    backup,
    expect,
    export,
    import_files,
    restore,
)
from operations.cluster import Cluster
from operations.migrations.migration import compare
from operations.migrations.sources import Server
from operations.stage import Stage

# RedisJSON 2.8.3 has saved one document in this file.
SAVED = Path(__file__).parents[2] / "fuzz/corpus/files/json.rdb"
DOCUMENT = '{"z":[1,2.5,1e21,null],"a":"é"}'.encode()

# Redis 8.8 has dumped this document in its binary encoding.
BINARY_TEXT = b'{"name":"milk","count":1,"tags":["a",null,true],"price":0.1}'
BINARY_DUMP = bytes.fromhex(
    "07 8145e25238df912c04 052b a4646e616d65646d696c6b65636f756e74016474616773836161f6f5657072696365fb3fb999999999999a 00"
    "0e00 257cc041285f9572"
)

# The module ID of ReJSON-RL in encoding 9, one opaque string, and the end of the value.
UNKNOWN_VALUE = bytes.fromhex("81 45e25238df912c09 0501ff 00")


def versions(cluster: Cluster) -> dict[bytes, tuple[str, list[bytes], int]]:
    call = cluster.connect()
    return {key: (call("TYPE", key), call("DYN.GET", key)[1], call("PEXPIRETIME", key)) for key in call("KEYS", "*")}


def json_documents(stage: Stage) -> None:
    """Documents of every size keep their expiry, and a backup also keeps their siblings."""
    source, restored, imported = Cluster(stage, 3), Cluster(stage, 1), Cluster(stage, 1)
    connection = source.connect()
    expect(import_files(source, [SAVED]).summary(), written=1)
    assert connection("JSON.GET", "saved") == DOCUMENT
    for size in (1, 20_000, 1_500_000):
        for key in (f"single:{size}", f"siblings:{size}"):
            connection("JSON.SET", key, "$", json.dumps(["x" * size]))
            connection("PEXPIREAT", key, 1 << 42)
        connection("DYN.SET", f"siblings:{size}", "FIELD", "", json.dumps(["y" * size]))
    expected = versions(source)
    assert sum(len(values) for _, values, _ in expected.values()) == 10
    expect(backup(source).summary(), keys_written=7)
    expect(restore(restored).summary(), written=7)
    assert versions(restored) == expected, "the restored documents differ"
    expect(import_files(imported, [export(source)]).summary(), written=7)
    compare(stage, source.url(), imported.url()).summary()
    log = source.nodes[0].log
    assert log.read_text().count("module RedisJSON") == 1 and "RedisBloom" not in log.read_text()
    connection("BF.RESERVE", "large", 0.01, 5_000_000)
    export(source)
    assert "module RedisBloom" in log.read_text()


class LaterRedisJson(Relay):
    """Makes the string `doc` of a plain Redis look like a document whose DUMP has an unknown encoding."""

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        payload = b"\x07" + UNKNOWN_VALUE + b"\x0c\x00" + bytes(8)
        with suppress(OSError):
            while received := source.recv(1 << 16):
                received = received.replace(b"DUMP\r\n$3\r\ndoc", b"ECHO\r\n$%d\r\n%s" % (len(payload), payload))
                target.sendall(received.replace(b"$8\r\nJSON.GET", b"$3\r\nGET"))
            target.shutdown(socket.SHUT_WR)


def binary_json(stage: Stage) -> None:
    """Redis 8.8's encoding loads. An import refuses an unknown one, and a migration reads the text instead."""
    source, target, file = Server(stage), Cluster(stage, 1), stage.path("binary.rdb")
    connection = target.connect()
    connection("RESTORE", "restored", 0, BINARY_DUMP)
    expect(import_files(target, [SAVED.with_name("binary-json.rdb")]).summary(), written=1)
    assert connection("JSON.MGET", "restored", "doc", ".") == [BINARY_TEXT] * 2
    connection("DEL", "restored", "doc")

    file.write_bytes(b"REDIS0012\x07\x03doc" + UNKNOWN_VALUE + b"\xff" + bytes(8))
    message = import_files(target, [file]).error()
    assert "unknown encoding" in message and "migrate" in message, message
    source("SET", "doc", DOCUMENT, "PXAT", 1 << 42)
    relay = LaterRedisJson(stage, source.port)
    expect(Subcommand(stage, "migrate", "--from", relay.url, *target.urls("--to")).summary(), written=1)
    assert versions(target) == {b"doc": ("ReJSON-RL", [DOCUMENT], 1 << 42)}


SCENARIOS = [json_documents, binary_json]
