"""Migrations of hashes whose fields have deadlines."""

from operations.backups import contents
from operations.backups.field_expiry import FAR_MS, write_hashes
from operations.backups.real_servers import REDIS_8, VALKEY
from operations.backups.subcommands import expect
from operations.migrations.migration import Migration, assert_equal, compare, new_target
from operations.migrations.sources import Server
from operations.stage import Stage


def field_deadlines(stage: Stage) -> None:
    for kind in [REDIS_8] if stage.is_short else [REDIS_8, VALKEY]:
        source, target = Server(stage, kind), new_target(stage)
        write_hashes(source.connection)
        migration = Migration(source, target, "--follow")
        migration.wait_until_ready()
        source("HEXPIRE", "large", 86_400, "FIELDS", 1, 0)
        source("HGETEX", "large", "PERSIST", "FIELDS", 1, 1)
        source("HGETDEL", "large", "FIELDS", 1, 2)
        source("HINCRBYFLOAT", "small", "token", 0.5)
        # The cut-over must not wait for these fields, which keep expiring for longer than the scenario may take.
        source.connection.pipeline(("HSETEX", "expiring", "PX", 250 * number, "FIELDS", 1, number, 1) for number in range(1, 1500))
        expect(migration.cut_over(), repaired=0, skipped=0)
        assert source("DEL", "expiring") == target.connect()("DEL", "expiring") == 1
        assert_equal(source, target)

    source("HPEXPIREAT", "small", FAR_MS + 1, "FIELDS", 1, "token")
    expect(compare(stage, source.url(), target.url()).summary(1), different=1)
    expect(Migration(source, target, "--mirror", "--skip", "field-expiry").summary(), skipped=2)
    contents.assert_same(contents.read(target.connect()), contents.without_field_deadlines(source.read()), "the target")


SCENARIOS = [field_deadlines]
