"""What `redis-cli --rdb` and a Redis replica get from a cluster."""

from operations.backups import contents, data, real_servers
from operations.backups.subcommands import export, import_files
from operations.client import Refused
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage


def whole_cluster_export(stage: Stage) -> None:
    """With five nodes, the node that exports lacks two fifths of the keys."""
    cluster = Cluster(stage, 5)
    connection = cluster.connect()
    data.write_every_type(connection)
    data.write_strings(connection, 3000)
    file = export(cluster)
    real_servers.assert_loads(stage, file, contents.read(connection, siblings=False), "the export")
    target = Cluster(stage, 1)
    import_files(target, [file]).summary()
    contents.assert_same(contents.read(target.connect()), contents.read(connection), "the imported export")


def refused_exports(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    connection("SET", "private", "confidential")
    users = {"some-keys": ["~public:*", "+@all"], "no-admin": ["~*", "+@all", "-@admin"], "exporter": ["%R~*", "+sync", "+replconf"]}
    for user, rules in users.items():
        connection("ACL", "SETUSER", user, "on", ">secret", *rules)
        is_allowed = user == "exporter"
        file = export(cluster, "--user", user, "--pass", "secret", status=0 if is_allowed else 1)
        assert (file.exists() and b"confidential" in file.read_bytes()) == is_allowed, f"the export as {user}"

    try:
        raise AssertionError(f"SYNC without rdb-only returned {connection('SYNC')}")
    except Refused:
        pass

    _, replica = real_servers.start(stage, real_servers.REDIS_7)
    replica("SET", "own", "data")
    before = contents.read(replica)
    replica("REPLICAOF", "127.0.0.1", cluster.nodes[0].port)
    [log] = stage.folder.glob("*-redis/log")
    wait_until("the replica has been refused twice", lambda: log.read_text().count("NOMASTERLINK") >= 2)
    assert replica.info("replication")["master_link_status"] == "down"
    contents.assert_same(contents.read(replica), before, "the replica")


SCENARIOS = [whole_cluster_export, refused_exports]
