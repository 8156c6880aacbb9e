"""Passwords, users and TLS."""

from operations.backups import contents, data, documentation
from operations.backups.subcommands import Subcommand, expect, restore
from operations.certificates import Authority
from operations.client import Connection, Refused
from operations.cluster import Cluster
from operations.stage import Stage


def is_refused(connection: Connection, *request) -> bool:
    connection.send(*request)
    reply = connection.receive()
    return isinstance(reply, Refused) and str(reply).startswith(("NOPERM", "NOAUTH"))


def passwords(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection, port = cluster.connect(), cluster.nodes[0].port
    data.write_every_type(connection)
    [rule] = [block for block in documentation.code_blocks("text") if block.startswith("ACL SETUSER backup")]
    connection(*rule.split())
    connection("ACL", "SETUSER", "default", ">old secret")
    expected, settings = contents.read(connection), data.read_settings(connection)

    def create(user: str, *options, **variables: str) -> Subcommand:
        url = f"redis://{user}127.0.0.1:{port}"
        return Subcommand(stage, "backup", "create", stage.repository, "--from", url, *options, environment=variables)

    assert "NOAUTH" in create("").error()
    error = create("", DYNAMIS_PASSWORD="mistyped").error()
    assert "WRONGPASS" in error and "mistyped" not in error, error
    file = stage.path("password")
    file.write_text("old secret\n")
    create("", "--password-file", file, DYNAMIS_PASSWORD="mistyped").summary()
    create("", REDISCLI_AUTH="old secret").summary()
    connection("ACL", "LOG", "RESET")
    expect(create("backup@", "--full", DYNAMIS_PASSWORD="PASSWORD").summary(), keys_written=contents.count_keys(expected))
    assert connection("ACL", "LOG") == [], f"the documented user lacks a permission: {connection('ACL', 'LOG')}"
    restricted = Connection(port)
    restricted("AUTH", "backup", "PASSWORD")
    assert is_refused(restricted, "SET", "key", "value") and is_refused(restricted, "FLUSHALL")
    assert not any(b"old secret" in manifest.read_bytes() for manifest in stage.repository.glob("backups/*"))

    target = Cluster(stage, 1)
    expect(restore(target).summary(), settings=True)
    assert is_refused(target.connect(), "GET", "counter")
    connection = Connection(target.nodes[0].port, password="old secret")
    contents.assert_same(contents.read(connection), expected, "the restore of the restricted user's backup")
    contents.assert_same(data.read_settings(connection), settings, "the restored settings")
    expect(restore(target, "--password-file", file).summary(), written=0, existing=contents.count_keys(expected))


def tls(stage: Stage) -> None:
    authority, stranger = Authority(stage.path("ca")), Authority(stage.path("ca"))
    authority.sign("node")
    authority.sign("client")
    port = stage.port()
    cluster = Cluster(stage, 1, ("--tls-port", str(port), *authority.flags("node")))
    connection = cluster.connect()
    data.write_every_type(connection)
    expected = contents.read(connection)
    url = f"rediss://127.0.0.1:{port}"
    trusted = ["--cacert", authority.folder / "ca.pem"]
    identity = ["--cert", authority.folder / "client.pem", "--key", authority.folder / "client.key"]

    def create(*options) -> Subcommand:
        return Subcommand(stage, "backup", "create", stage.repository, "--from", url, *options)

    for options in (trusted, ["--cacert", stranger.folder / "ca.pem", *identity], [*trusted, *identity, "--sni", "other.invalid"]):
        create(*options, "--timeout", 2).error()
    create(*trusted, *identity).summary()
    create(*trusted, *identity, "--sni", "localhost").summary()
    create("--insecure", *identity).summary()
    connection("FLUSHALL")
    Subcommand(stage, "restore", stage.repository, "--to", url, *trusted, *identity).summary()
    contents.assert_same(contents.read(connection), expected, "the restore over TLS")


SCENARIOS = [passwords, tls]
