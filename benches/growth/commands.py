"""The walk through the command table.

The commands of a data set share one copy of it, so those that remove elements come last and remove only a part.
In a command, `{half}` and `{part}` are a half and a fiftieth of the size, and `{i}` is an element that no
earlier command has named. `{low}` and `{high}` enclose a part that is still there, and `{ttl}` keeps getting shorter.
In `A > B > C`, only B is measured.
"""

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

import data
from operations.client import encode
from rig import WRITE_BACK_S, Failed, Result, Rig

# For each data set: the commands whose cost should not depend on its size, and those whose cost should be linear.
COMMANDS = {
    "hash": (
        """HGET hash m{i}; HMGET hash m{i} m1; HEXISTS hash m{i}; HSTRLEN hash m{i}; HLEN hash; HRANDFIELD hash 5; HSCAN hash 0;
        EXISTS hash; TOUCH hash; TYPE hash; TTL hash; PTTL hash; EXPIRETIME hash; PEXPIRETIME hash; OBJECT ENCODING hash;
        MEMORY USAGE hash; HSET hash m{i} 1; HMSET hash m{i} 1; HSETNX hash new{i} 1; HINCRBY hash m{i} 1;
        HINCRBYFLOAT hash m{i} 0.5; HDEL hash m{i}; SETNX hash 1; MSETNX hash 1; MGET hash;
        MSETEX 1 hash 1 NX; HSCAN hash 0 NOVALUES""",
        """HGETALL hash; HKEYS hash; HVALS hash; HRANDFIELD hash {part} WITHVALUES; DUMP hash; RESTORE out 0 PAYLOAD;
        COPY hash out; EXPIRE hash {ttl}; EXPIRE hash 9999999 > PERSIST hash >""",
    ),
    "expiring": (
        """HLEN expiring; HTTL expiring FIELDS 1 m{i}; HPTTL expiring FIELDS 1 m{i}; HEXPIRETIME expiring FIELDS 1 m{i};
        HPEXPIRETIME expiring FIELDS 1 m{i}; HEXPIRE expiring 99999 FIELDS 1 m{i}; HPEXPIRE expiring 99999999 FIELDS 1 m{i};
        HEXPIREAT expiring 4000000000 FIELDS 1 m{i}; HPEXPIREAT expiring 4000000000000 FIELDS 1 m{i}; HPERSIST expiring FIELDS 1 m{i};
        HGETEX expiring EX 99999 FIELDS 1 m{i}; HSETEX expiring EX 99999 FIELDS 1 m{i} 1; HGETDEL expiring FIELDS 1 m{i}""",
        "HGETALL expiring; DUMP expiring; RESTORE out 0 PAYLOAD; COPY expiring out",
    ),
    "set": (
        """SISMEMBER set m{i}; SMISMEMBER set m{i} m1; SCARD set; SRANDMEMBER set -5; SSCAN set 0; SINTER set few;
        SINTERCARD 2 set few; SDIFF few set; SINTERSTORE out set few; SADD set new{i}; SREM set m{i}; SMOVE set out m{i}; SPOP set""",
        """SMEMBERS set; SRANDMEMBER set {part}; SUNION set few; SDIFF set few; SINTERCARD 2 set set;
        SORT_RO set ALPHA LIMIT 0 10; SUNIONSTORE out set few; SDIFFSTORE out set few; SPOP set {part}""",
    ),
    "list": (
        """LLEN list; LINDEX list {i}; LRANGE list {i} {i}; LPOS list 5; LSET list {i} 1; LPUSH list 1; RPUSH list 1; LPUSHX list 1;
        RPUSHX list 1; LREM list 1 1; LPOP list; RPOP list; LMPOP 1 list LEFT; LMOVE list out LEFT RIGHT; RPOPLPUSH list out;
        BLPOP list 1; BRPOP list 1; BLMPOP 1 1 list LEFT; BLMOVE list out LEFT RIGHT 1; BRPOPLPUSH list out 1; LTRIM list 1 -1""",
        """LRANGE list 0 -1; LPOS list none; LREM list 0 none; LINSERT list BEFORE {i} 1; SORT list DESC STORE out;
        COPY list out > DEL out >; > RENAME list out > RENAME out list; > MOVE list 1 > SWAPDB 0 1;
        LPOP list {part}; RPOP list {part}; LMPOP 1 list LEFT COUNT {part}; LTRIM list {part} -1""",
    ),
    "zset": (
        """ZSCORE zset m{i}; ZMSCORE zset m{i} m1; ZCARD zset; ZCOUNT zset 0 {half}; ZRANK zset m{i}; ZREVRANK zset m{i};
        ZRANGE zset {i} {i}; ZREVRANGE zset 0 9; ZRANGEBYSCORE zset 0 inf LIMIT {half} 10; ZREVRANGEBYSCORE zset {i} 0 LIMIT 0 10;
        ZRANDMEMBER zset 5; ZSCAN zset 0; ZINTER 2 zset few; ZINTERCARD 2 zset few; ZINTERSTORE out 2 zset few;
        ZDIFFSTORE out 2 few zset; ZADD zset {i}.5 m{i}; ZINCRBY zset 1 m{i}; ZREM zset m{i}; ZPOPMIN zset; ZPOPMAX zset;
        ZMPOP 1 zset MIN; BZPOPMIN zset 1; BZPOPMAX zset 1; BZMPOP 1 1 zset MIN""",
        """ZRANGE zset 0 -1 WITHSCORES; ZRANGEBYSCORE zset 0 {half}; ZRANDMEMBER zset -{part}; ZUNION 2 zset few; ZDIFF 2 zset few;
        ZINTER 2 zset zset; ZRANGESTORE out zset 0 {part}; ZUNIONSTORE out 2 zset few; ZREMRANGEBYSCORE zset {low} {high};
        ZREMRANGEBYRANK zset 0 {part}; ZPOPMIN zset {part}; ZMPOP 1 zset MAX COUNT {part}""",
    ),
    "names": (
        "ZLEXCOUNT names - [{half:08}; ZRANGEBYLEX names [{i:08} + LIMIT 0 10; ZREVRANGEBYLEX names [{i:08} - LIMIT 0 10",
        "ZRANGEBYLEX names - +; ZREMRANGEBYLEX names [{low:08} [{high:08}",
    ),
    "geo": (
        """GEOPOS geo m{i}; GEOHASH geo m{i}; GEODIST geo m1 m{i}; GEOSEARCH geo FROMMEMBER m{i} BYBOX 3 3 km;
        GEORADIUS geo 1 0 2 km; GEORADIUS_RO geo 1 0 2 km; GEORADIUSBYMEMBER geo m{i} 2 km; GEORADIUSBYMEMBER_RO geo m{i} 2 km;
        GEOSEARCHSTORE out geo FROMMEMBER m{i} BYRADIUS 2 km; GEORADIUS geo 1 0 2 km STORE out; GEOADD geo 20 20 m{i}""",
        "GEOSEARCH geo FROMLONLAT 5 5 BYRADIUS 5000 km ASC COUNT 10",
    ),
    "stream": (
        """XLEN stream; XRANGE stream {i} + COUNT 10; XREVRANGE stream + - COUNT 10; XREAD COUNT 10 STREAMS stream {i};
        XINFO STREAM stream; XINFO GROUPS stream; XINFO CONSUMERS stream g; XPENDING stream g; XPENDING stream g - + 10 ann;
        XAUTOCLAIM stream g bob 0 0 COUNT 5; XCLAIM stream g bob 0 7; XACK stream g {i}; XADD stream * field value;
        XREADGROUP GROUP g bob COUNT 1 STREAMS stream >>; XDEL stream {i}; XREAD STREAMS stream +; XDELEX stream DELREF IDS 1 {i};
        XNACK stream g FAIL IDS 1 {i} FORCE; XREADGROUP GROUP g bob COUNT 1 CLAIM 0 STREAMS stream >>; XACKDEL stream g ACKED IDS 1 {i};
        XADD stream IDMP p {i} * field value; XIDMPRECORD stream q {i} {i}; XCFGSET stream IDMP-MAXSIZE 50; XSETID stream 9999999999999""",
        """XRANGE stream - {half}; XREAD COUNT {part} STREAMS stream 0; XPENDING stream g IDLE 999999 - + 10;
        XINFO STREAM stream FULL COUNT {part}; XREADGROUP GROUP g ann COUNT {part} STREAMS stream >>;
        XREADGROUP GROUP g cy COUNT {part} STREAMS stream >> > XGROUP DELCONSUMER stream g cy >; XTRIM stream MINID {high}""",
    ),
    "bloom": (
        """BF.EXISTS bloom m{i}; BF.MEXISTS bloom m{i} none; BF.CARD bloom; BF.INFO bloom; BF.DEBUG bloom; BF.SCANDUMP bloom 0;
        BF.ADD bloom a{i}; BF.MADD bloom b{i} c{i}; BF.INSERT bloom ITEMS d{i}; BF.LOADCHUNK bloom 2 x""",
        "DUMP bloom; RESTORE out 0 PAYLOAD; COPY bloom out; BF.RESERVE out 0.01 {half}",
    ),
    "string": (
        "",
        """GET string; GETEX string; STRLEN string; GETRANGE string 0 9; GETBIT string {i}; BITCOUNT string; BITPOS string 1;
        BITFIELD_RO string GET u8 0; BITOP NOT out string; SETBIT string {i} 1; BITFIELD string INCRBY u8 0 1; APPEND string x;
        SETRANGE string {i} x; COPY string out > GETDEL out >; COPY string out > GETSET out x >; COPY string out > SET out x >;
        DIGEST string; SET string x IFEQ y; DELEX string IFEQ y; DELIFEQ string y; BITOP ONE out string string""",
    ),
    "json": (
        "",
        """JSON.GET json $.a[{i}]; JSON.GET json $..n; JSON.MGET json out $.n; JSON.TYPE json a; JSON.RESP json a[{i}];
        JSON.STRLEN json s; JSON.ARRLEN json a; JSON.ARRINDEX json a 0; JSON.OBJLEN json; JSON.OBJKEYS json; JSON.DEBUG MEMORY json;
        JSON.SET json a[{i}] 1; JSON.MSET json n 2 out $ 1; JSON.MERGE json $ {{"n":3}}; JSON.NUMINCRBY json n 1; JSON.TOGGLE json t;
        JSON.STRAPPEND json s "x"; JSON.ARRAPPEND json a 1; JSON.ARRINSERT json a {i} 1; JSON.ARRPOP json a; JSON.CLEAR json a[{i}];
        JSON.DEL json $.a[:{part}]; JSON.ARRTRIM json a {part} -1""",
    ),
    "keys": ("SCAN 0; RANDOMKEY; DBSIZE", "KEYS *7"),
}

# These commands have no row: they share their code with one that has, or the size of the data cannot affect them.
WITHOUT_ROW = """UNLINK RENAMENX PEXPIRE EXPIREAT PEXPIREAT SUBSTR SETEX PSETEX MSET INCR DECR INCRBY DECRBY INCRBYFLOAT INCREX
    JSON.FORGET JSON.NUMMULTBY JSON.NUMPOWBY
    PFADD PFCOUNT PFMERGE PFDEBUG PFSELFTEST FLUSHALL FLUSHDB SWAPDB LOLWUT FUNCTION RESTORE-ASKING"""
# The cost of this command is the product of two lengths, as in Redis.
QUADRATIC = "LCS"

REPEATS = 10
ROUNDS = 3


def lines(text: str) -> list[str]:
    return [line.strip() for line in text.split(";") if line]


def steps(line: str) -> list[str]:
    """Returns the preparation, the measured command and the cleanup. `>>` stands for the ID `>`."""
    parts = [part.strip().replace(">>", ">") for part in re.split(r"(?<!>)>(?!>)", line)]
    return parts if len(parts) == 3 else ["", *parts, ""]


def missing(rig: Rig) -> list[str]:
    """The Redis commands in the server's table that read or write data, and that this file does not mention."""
    listed = rig.send(b"COMMAND LIST FILTERBY ACLCAT read\r\nCOMMAND LIST FILTERBY ACLCAT write\r\n").decode().upper()
    names = {word.partition("|")[0] for word in listed.split() if not word.startswith(("*", "$", "DYN."))}
    known = {steps(line)[1].split()[0] for texts in COMMANDS.values() for text in texts for line in lines(text)}
    return sorted(names - known - {*WITHOUT_ROW.split(), QUADRATIC})


class Walk:
    """One loaded data set."""

    def __init__(self, rig: Rig, name: str, size: int) -> None:
        self.rig, self.name, self.size = rig, name, size
        self.elements, self.parts = itertools.count(), itertools.count()
        rig.send_each(data.requests(name, size))
        rig.send(b"SADD few m1 m2 m3\r\n")
        if name == "stream":
            rig.send(b"XGROUP CREATE stream g 0\r\n")
            rig.send_each([b"XREADGROUP GROUP g ann COUNT 500 STREAMS stream >\r\n"] * (size // 5000))
        rig.wait_for_write_back()
        self.writes = rig.send(b"COMMAND LIST FILTERBY ACLCAT write\r\n").decode().upper().replace("|", " ").split()

    def request(self, line: str, in_script: bool = False) -> bytes:
        half, part, number = self.size // 2, self.size // 50, next(self.elements)
        low = next(self.parts) * part if "{high" in line else 0
        element = half + number * 7919 % (half // 2)
        words = line.format(half=half, part=part, i=element, low=low, high=low + part, ttl=10**7 - 1000 * number).split()
        arguments = [self.payload() if word == "PAYLOAD" else word for word in words]
        keys = sorted({self.name, "few", "out"}.intersection(words))
        return encode("EVAL", "redis.call(unpack(ARGV))", len(keys), *keys, *arguments) if in_script else encode(*arguments)

    def payload(self) -> bytes:
        return self.rig.send(encode("DUMP", self.name)).partition(b"\r\n")[2][:-2]

    def constant(self, line: str, in_script: bool) -> Result:
        """Reports the cheapest of a few rounds, because background work easily outweighs these commands."""
        rounds: list[Result] = []
        while len(rounds) < ROUNDS and all(earlier.cpu_s < 1 for earlier in rounds):
            requests = [self.request(steps(line)[1], in_script) for _ in range(REPEATS)]
            rounds.append(self.rig.measure(partial(self.rig.send_each, requests), settles=False))
        worst = max(rounds, key=lambda result: (result.error, result.slowest_ms))
        worst.cpu_s = min(result.cpu_s for result in rounds) / REPEATS
        return worst

    def linear(self, line: str, in_script: bool) -> Result:
        before, command, after = steps(line)
        if before:
            self.rig.send(self.request(before))
            self.rig.settle()
        request = self.request(command, in_script)

        def work() -> None:
            self.rig.send(request)
            if self.name != "string" and command.split()[0] in self.writes:
                self.rig.wait_for_write_back()

        result = self.rig.measure(work)
        if after and self.rig.send(encode("EXISTS", self.name)) == b":0\r\n":
            self.rig.send(self.request(after))
        return result

    def run(self, line: str, is_linear: bool, in_script: bool) -> Result:
        try:
            result = (self.linear if is_linear else self.constant)(line, in_script)
        except (Failed, OSError) as error:
            result = Result(error=f"in the preparation or cleanup: {error}")
        with suppress(Failed, OSError):
            self.rig.send(b"DEL out\r\n")
        if is_linear or result.error:
            self.rig.settle(WRITE_BACK_S if result.error else 0.01)
        return result


def selected(name: str, is_wanted: Callable[[str], object]) -> Iterator[tuple[str, str, bool, bool]]:
    """The title of each wanted row of a data set, followed by the arguments for `Walk.run`."""
    for is_linear, text in zip((False, True), COMMANDS[name], strict=True):
        for line, in_script in itertools.product(lines(text), (False, True)):
            title = f"{name}: `{steps(line)[1]}`, {'script' if in_script else 'plain'}"
            if is_wanted(title):
                yield title, line, is_linear, in_script
