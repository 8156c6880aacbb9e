"""Large pieces of routine work. Each function prepares a new cluster, and returns the work to measure."""

import random
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import data
from operations.client import encode
from rig import Failed, Rig

Work = Callable[[], object]

BULLMQ = str(Path(__file__).resolve().parents[2] / "compat-tests/clients/queues/bullmq-drain.mjs")
PROGRAM_TIMEOUT_S = 1200

DRAIN = """for i = 0, ARGV[1] - 1 do
    local job = 'job:' .. i
    redis.call('DEL', job, job .. ':a', job .. ':b', job .. ':c', job .. ':d', job .. ':e')
end"""
SIMILAR = "local all, text = {}, ('x'):rep(1000) for i = 1, ARGV[1] do all[i] = (1e7 + i) .. text end"
RUNAWAY = "local all = {} for i = 1, 1e9 do all[i] = i .. ('x'):rep(1e5) redis.call('SET', 'key' .. i, all[i]) end"


def script(code: str, name: str, divisor: int, rig: Rig, size: int) -> Work:
    """A script on the data set `name`, if any. Its argument is the number of elements."""
    if name:
        rig.send_each(data.requests(name, size // divisor))
    return partial(rig.send, encode("EVAL", code, 1, name, size // divisor))


def multi(command: bytes, rig: Rig, size: int) -> Work:
    return partial(rig.send, b"MULTI\r\n" + b"".join(command % at + b"\r\n" for at in range(size // 5)) + b"EXEC\r\n")


def fill(rig: Rig, size: int) -> Work:
    return partial(rig.send_each, list(data.requests("zset", size)))


def runaway(rig: Rig, _size: int) -> Work:
    def work() -> None:
        try:
            rig.send(encode("EVAL", RUNAWAY, 0))
        except Failed as error:
            if "nothing was changed" not in str(error):
                raise

    return work


def program(*command: str) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_S, check=False)
    if ended.returncode:
        raise Failed(" ".join(ended.stderr.split()[-20:]))


def drain(rig: Rig, size: int) -> Work:
    """This needs the packages that compat-tests/install provides."""
    program("node", BULLMQ, str(rig.ports[0]), str(size // 5))
    return partial(program, "node", BULLMQ, str(rig.ports[0]))


def remove_half(rig: Rig, size: int) -> Work:
    fill(rig, size)()
    return partial(rig.send, encode("ZREMRANGEBYSCORE", "zset", 0, size // 2))


def backup(rig: Rig, size: int) -> Work:
    rig.send_each(data.requests("hash", size))
    return partial(program, rig.stage.binary, "backup", "create", f"{rig.stage.folder}/backup", "--from", rig.cluster.url())


def restore(rig: Rig, size: int) -> Work:
    backup(rig, size)()
    rig.send(b"FLUSHALL\r\n")
    return partial(program, rig.stage.binary, "restore", f"{rig.stage.folder}/backup", "--to", rig.cluster.url())


def export_rdb(rig: Rig, size: int) -> Work:
    rig.send_each(data.requests("hash", size))
    return partial(program, "redis-cli", "-h", "127.0.0.1", "-p", str(rig.ports[0]), "--rdb", f"{rig.stage.folder}/dump.rdb")


def import_rdb(rig: Rig, size: int) -> Work:
    export_rdb(rig, size)()
    rig.send(b"FLUSHALL\r\n")
    return partial(program, rig.stage.binary, "import", f"{rig.stage.folder}/dump.rdb", "--to", rig.cluster.url())


def copy(rig: Rig, size: int) -> Work:
    """Raising N makes a ring change that is certain to move the key, which a join is not."""
    rig.send(b"DYN.DATABASE 1 N 2\r\n")
    rig.send_each([b"SELECT 1\r\n", *data.requests("hash", size)])
    return partial(rig.send, b"DYN.DATABASE 1 N 3\r\n")


def rescore(rig: Rig, size: int) -> Work:
    """Gives a fifth of the members a random score, in pipelines of 100 commands."""
    fill(rig, size)()
    draw = partial(random.Random(1).randrange, size)
    return partial(rig.send_each, [b"".join(b"ZADD zset %d m%d\r\n" % (draw(), draw()) for _ in range(100)) for _ in range(size // 500)])


def at_random(command: str, is_cold: bool, rig: Rig, size: int) -> Work:
    """Sends a command 100 times to the data set that its key names. `{0}` stands for a random element."""
    rig.send_each(data.requests(command.split()[1], size))
    if is_cold:
        rig.restart()
    return partial(rig.send_each, [f"{command.format(at)}\r\n".encode() for at in random.Random(1).sample(range(size), 100)])


def extend_expiry(rig: Rig, size: int) -> Work:
    rig.send_each([*data.requests("list", size), b"EXPIRE list 3600\r\n"])
    return partial(rig.send_each, [b"EXPIRE list 3600\r\n"] * 100)


# These commands also run on collections whose pages are not in memory.
COLD = (
    *("HSET hash m{0} 1", "HGET hash m{0}", "SADD set new{0}", "LPUSH list 1", "LRANGE list {0} {0}"),
    *("ZADD zset {0}.5 m{0}", "ZRANK zset m{0}", "ZRANGE zset {0} {0}", "ZRANGEBYSCORE zset {0} inf LIMIT 0 10"),
)
SMALL = ("--maxmemory", "256mb")

# Each has a title, the settings of its nodes, and whether its cost should be linear. n is the size.
WORKLOADS: list[tuple[str, tuple[str, ...], bool, Callable[[Rig, int], Work]]] = [
    ("a script removes half of a sorted set", (), True, partial(script, "redis.call('ZREMRANGEBYSCORE', 'zset', 0, ARGV[1] / 2)", "zset", 1)),
    ("a plain command removes half of a sorted set", (), True, remove_half),
    ("`MULTI` with n/5 commands on one key", (), True, partial(multi, b"RPUSH list %d")),
    ("`MULTI` with n/5 keys", (), True, partial(multi, b"SET key:%d value")),
    ("a script sets 7 bits in 12n bytes", (), True, partial(script, "for i = 1, 7 do redis.call('SETBIT', 'string', i, 1) end", "string", 1)),
    ("a script drains n/5 jobs", (), True, partial(script, DRAIN, "keys", 5)),
    ("BullMQ drains n/5 jobs", (), True, drain),
    ("a script renames a list", (), True, partial(script, "redis.call('RENAME', 'list', 'other')", "list", 1)),
    ("a script sets n/5 undeclared keys", (), True, partial(script, "for i = 1, ARGV[1] do redis.call('SET', i, i) end", "", 5)),
    ("a script builds n/10 similar strings", (), True, partial(script, SIMILAR, "", 10)),
    ("a runaway script, `maxmemory 256mb`", SMALL, False, runaway),
    ("filling a sorted set, `maxmemory 256mb`", SMALL, True, fill),
    ("backup of a hash", (), True, backup),
    ("restore of a hash", (), True, restore),
    ("export of a hash", (), True, export_rdb),
    ("import of a hash", (), True, import_rdb),
    ("a ring change copies a hash", (), True, copy),
    ("100 times `WATCH` on a hash", (), False, partial(at_random, "WATCH hash", False)),
    ("100 extensions of a list's expiry", (), False, extend_expiry),
    *((f"100 times `{line.split()[0]}` after a restart", ("--index-bytes", "32mb"), False, partial(at_random, line, True)) for line in COLD),
]
