"""The recovery from the loss of a whole cluster, with the commands in docs/backup.md."""

import os
import re
import shlex

from operations.backups import contents, data, documentation
from operations.backups.writers import Writers
from operations.cluster import Cluster
from operations.stage import Stage

REPOSITORY = "/var/backups/dynamis"


def command_for(cluster: Cluster, block: str, host: str | None) -> tuple[list[str], dict[str, str]]:
    """A shell command and its environment, with the stage's repository, and the cluster's nodes in place of HOST1, HOST2 and so on."""
    stage = cluster.stage
    assert block.count(REPOSITORY) == block.count("dynamis-server"), f"a command names another repository: {block}"
    script, replaced = re.subn(rf"redis://{host}(\d):6379", lambda match: cluster.url(int(match[1]) - 1), block)
    assert replaced == block.count("://") and (replaced > 0) == bool(host), f"a command names an unknown address: {block}"
    programs = stage.path("bin")
    programs.mkdir()
    (programs / "dynamis-server").symlink_to(stage.binary)
    script = script.replace(REPOSITORY, shlex.quote(str(stage.repository)))
    return ["sh", "-e", "-c", script], {"PATH": f"{programs}:{os.environ['PATH']}"}


def run_block(cluster: Cluster, block: str, host: str) -> None:
    cluster.stage.run(*command_for(cluster, block, host))


def drill(stage: Stage) -> None:
    backing_up, restoring = documentation.code_blocks("sh")[2:4]
    old = Cluster(stage, 3)
    connection = old.connect()
    data.write_every_type(connection)
    data.write_strings(connection, 300 if stage.is_short else 20_000)
    data.write_settings(connection)
    unchanged, settings = contents.read(connection), data.read_settings(connection)
    writers = Writers(old)
    run_block(old, backing_up, "node")
    writers.stop()
    old.destroy()

    new = Cluster(stage, 5)
    run_block(new, restoring, "new")
    writers.check(contents.read(new.connect(4)), unchanged)
    contents.assert_same(data.read_settings(new.connect()), settings, "the restored settings")


SCENARIOS = [drill]
