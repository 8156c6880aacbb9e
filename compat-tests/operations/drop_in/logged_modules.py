"""Imports append-only files with the commands of modules. No reference server has those, so the logs are written here."""

from pathlib import Path

from operations.backups.subcommands import expect, import_files
from operations.cluster import Cluster
from operations.drop_in.server import Server, new_folder
from operations.stage import Stage

EMPTIED = ['JSON.SET cart $ {"milk":1}', "PEXPIREAT cart 9000000000000", "JSON.DEL cart $.milk"]
# A value of the module type "AAAAAAAAA", without any items.
MODULE_VALUE = "\x01\x00"


def log(stage: Stage, commands: list[str], version: str = "", records: str = "") -> list[Path]:
    """With a version, the file has an RDB preamble."""
    text = f"REDIS0011\xfa\x09redis-ver\x05{version}{records}\xff" + "\0" * 8 if version else ""
    for words in (command.split(" ") for command in commands):
        text += f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
    file = stage.path("appendonly.aof")
    file.write_bytes(text.encode("latin-1"))
    return [file]


def emptied_documents(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    for version in ["", "7.4.0"]:
        assert "--source-version" in import_files(cluster, log(stage, [*EMPTIED, "JSON.SET cart $ 1"], version)).error()
    for version, options, later, expected in [
        ("8.0.0", [], [], [None, -2]),
        ("7.4.0", ["--source-version", 7], [], [b"{}", 9000000000]),
        ("7.4.0", ["--source-version", 8], ["JSON.SET cart $ 1"], [b"1", -1]),
        ("7.4.0", [], ["JSON.SET cart $ 1 NX"], [b"1", -1]),
        ("", [], ["JSON.SET cart $ 1 NX"], [b"1", -1]),
        ("", [], ["JSON.SET cart $.a 1"], [b'{"a":1}', 9000000000]),
        ("", [], ["JSON.SET cart $ 1", "EXPIREAT cart 8000000000"], [b"1", 8000000000]),
    ]:
        import_files(cluster, log(stage, EMPTIED + later, version), *options).summary()
        assert [connection("JSON.GET", "cart"), connection("EXPIRETIME", "cart")] == expected, (version, later)
        connection("DEL", "cart")


def full_filters(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    full = ["BF.RESERVE full 0.001 2 NONSCALING", "BF.MADD full a b c", "BF.ADD full d", "SET later 1"]
    expect(import_files(cluster, log(stage, full)).summary(), written=2)

    files = log(stage, ["BF.INSERT sized NONSCALING ITEMS " + " ".join(map(str, range(150)))])
    assert "--bf-initial-size" in import_files(cluster, files).error()
    import_files(cluster, files, "--bf-initial-size", 200).summary()
    folder = new_folder(stage)
    files[0].rename(folder / "appendonly.aof")
    for node in (cluster, Server(stage, "--dir", folder, "--appendonly", "yes", "--bf-initial-size", 200)):
        assert all(node.connect()("BF.MEXISTS", "sized", *range(150)))


def skipped_commands(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    outgrown = ["BF.RESERVE filter 0.001 2 EXPANSION 2000000000", "BF.MADD filter a b c"]
    oversized = [*outgrown, "RENAME filter moved", "BF.ADD moved d", *outgrown, "SET filter 1"]
    oversized += ["JSON.SET deep $ " + "[" * 128 + "]" * 128, f"MSET {'k' * 70000} 1 short 1"]
    modules = ["FT.CREATE index SCHEMA a TEXT", "TS.ADD series 1 1", "RENAME series renamed", "CF.ADD gone a", "DEL gone"]
    modules += ["VADD reused VALUES 1 1 a", "VREM reused a", "HSET reused a 1", "RENAME saved other"]
    modules += [f"RESTORE restored 0 \x07{MODULE_VALUE}\x0b" + "\0" * 9]
    for kind, files, skipped, kept in [
        ("oversized", log(stage, oversized), 3, [b"filter", b"short"]),
        ("modules", log(stage, modules, "8.8.0", f"\x07\x05saved{MODULE_VALUE}"), 3, [b"reused"]),
        ("modules", log(stage, ["custom.add own 1", "SET plain 1"]), 1, [b"plain"]),
        ("arrays", log(stage, ["SELECT 1", "ARSET array 0 a", "MOVE array 0", "SELECT 0", "SET plain 1"]), 1, [b"plain"]),
    ]:
        assert f"--skip {kind}" in import_files(cluster, files).error()
        expect(import_files(cluster, files, "--skip", kind).summary(), written=len(kept), skipped=skipped)
        assert sorted(connection("KEYS", "*")) == kept
        connection("DEL", *kept)


SCENARIOS = [emptied_documents, full_filters, skipped_commands]
