"""Applications that keep hashes, sets, sorted sets and lists: structures.py host:port host:port host:port

Celery's result back end with chords, the leaderboard package, django-redis's hashes and sets, LangChain's message history; and, by
redis-py, the keys and commands of spring-session. Each works in rounds, in a thread of its own. Once all have done some, they
pause; prints "ready" and waits for a line on standard input: by the first one the last node was killed a moment ago, by the second it is back.
In the end everything that was acknowledged must be there. Every failure is printed.

The applications know the first two nodes; one, "stranded", knows only the node that is killed, and is to see nothing but what its
library takes for a lost connection.
"""

import collections
import itertools
import json
import logging
import os
import sys
import threading
import time
import traceback
import uuid

import django
from django.conf import settings

first, second, doomed = sys.argv[1:]
settings.configure(
    CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{second}/1"}},
)
django.setup()

import celery
import leaderboard.leaderboard
import redis
from celery.contrib.testing.worker import start_worker
from django.core.cache import cache
from langchain_community.chat_message_histories import RedisChatMessageHistory
from langchain_core.messages import AIMessage, HumanMessage
from redis.backoff import ConstantBackoff
from redis.retry import Retry

# How long an application may take for anything, in seconds.
PATIENCE = 60


def client(address, **options):
    host, port = address.rsplit(":", 1)
    return redis.Redis(host=host, port=int(port), decode_responses=True, **options)


def same(left, right):
    assert left == right, f"{left!r} is not {right!r}"


class SpringSession:
    """Spring Session 3, RedisIndexedSessionRepository: a hash for each session, a set for each minute in which some expire, one for
    each user, and a string whose expiry tells that a session is over."""

    def __init__(self):
        self.redis = client(first)
        self.kept = {}
        self.over = {"del": set(), "expired": set()}
        self.redis.config_set("notify-keyspace-events", "Egx")
        listener = client(second).pubsub()
        listener.subscribe(**{f"__keyevent@0__:{event}": self.heard for event in self.over})
        self.listening = listener.run_in_thread(daemon=True)

    def heard(self, message):
        self.over[message["channel"].rsplit(":", 1)[1]].add(message["data"])

    def wait_for(self, event, session):
        """Whoever listens at another node is told that the session is over, and can still read it."""
        wait_until(lambda: f"spring:session:sessions:expires:{session}" in self.over[event])
        assert self.redis.hexists(f"spring:session:sessions:{session}", "creationTime")

    def save(self, session, changes, lasted=None, seconds=1800):
        now = int(time.time() * 1000)
        self.redis.hset(f"spring:session:sessions:{session}", mapping=changes)
        user = changes.get("sessionAttr:user")
        if user:
            self.redis.sadd(f"spring:session:index:USER:{user}", session)
        if lasted is None:
            self.redis.publish(f"spring:session:event:0:created:{session}", json.dumps(changes))
        minute = (now // 60_000 + seconds // 60 + 1) * 60_000
        if lasted and lasted != minute:
            self.redis.srem(f"spring:session:expirations:{lasted}", f"expires:{session}")
        self.redis.sadd(f"spring:session:expirations:{minute}", f"expires:{session}")
        self.redis.expire(f"spring:session:expirations:{minute}", seconds + 300)
        self.redis.append(f"spring:session:sessions:expires:{session}", "")
        self.redis.expire(f"spring:session:sessions:expires:{session}", seconds)
        self.redis.expire(f"spring:session:sessions:{session}", seconds + 300)
        return minute

    def delete(self, session, user, minute):
        same(self.redis.srem(f"spring:session:index:USER:{user}", session), 1)
        same(self.redis.srem(f"spring:session:expirations:{minute}", f"expires:{session}"), 1)
        same(self.redis.delete(f"spring:session:sessions:expires:{session}"), 1)
        self.wait_for("del", session)
        self.redis.hset(f"spring:session:sessions:{session}", "maxInactiveInterval", 0)
        same(self.redis.delete(f"spring:session:sessions:{session}"), 1)

    def round(self, number):
        session, user = str(uuid.uuid4()), f"user-{number % 7}"
        minute = self.save(session, {"creationTime": 1, "maxInactiveInterval": 1800, "sessionAttr:user": user})
        minute = self.save(session, {"lastAccessedTime": 2, "sessionAttr:cart": number}, minute)
        # As after a login: the session goes on under another name.
        renamed = str(uuid.uuid4())
        for prefix in ["spring:session:sessions:", "spring:session:sessions:expires:"]:
            self.redis.rename(prefix + session, prefix + renamed)
        self.redis.srem(f"spring:session:index:USER:{user}", session)
        self.redis.sadd(f"spring:session:index:USER:{user}", renamed)
        same(self.redis.exists(f"spring:session:sessions:{session}"), 0)
        same(self.redis.srem(f"spring:session:expirations:{minute}", f"expires:{session}"), 1)
        minute = self.save(renamed, {"lastAccessedTime": 3}, minute)
        assert renamed in self.redis.smembers(f"spring:session:index:USER:{user}")
        if number % 2:
            return self.delete(renamed, user, minute)
        if number % 4 == 0:
            short = str(uuid.uuid4())
            self.save(short, {"creationTime": 1, "maxInactiveInterval": 1}, seconds=1)
            self.wait_for("expired", short)
        self.kept[renamed] = (user, minute, number)

    def check(self):
        for session, (user, minute, number) in self.kept.items():
            same(
                self.redis.hgetall(f"spring:session:sessions:{session}"),
                {
                    "creationTime": "1",
                    "maxInactiveInterval": "1800",
                    "lastAccessedTime": "3",
                    "sessionAttr:user": user,
                    "sessionAttr:cart": str(number),
                },
            )
            assert 0 < self.redis.ttl(f"spring:session:sessions:expires:{session}") <= 1800
            assert self.redis.sismember(f"spring:session:expirations:{minute}", f"expires:{session}")
        users = [self.redis.smembers(f"spring:session:index:USER:user-{user}") for user in range(7)]
        same(set().union(*users), set(self.kept))


class Celery:
    """Chords whose tasks run on two workers, each of which keeps its results at another node. The tasks themselves come through memory."""

    def __init__(self):
        self.called = collections.Counter()
        self.applications = [self.application(address) for address in [first, second]]
        options = {"pool": "threads", "concurrency": 4, "perform_ping_check": False, "loglevel": "CRITICAL"}
        self.workers = [start_worker(application, **options) for application in self.applications]
        for worker in self.workers:
            worker.__enter__()

    def application(self, address):
        application = celery.Celery(f"at {address}", broker="memory://", backend=f"redis://{address}/2", set_as_current=False)
        application.conf.update(
            broker_transport_options={"polling_interval": 0.01}, result_expires=3600, worker_hijack_root_logger=False
        )

        @application.task(name="double")
        def double(number):
            return 2 * number

        @application.task(name="total")
        def total(numbers, chord):
            self.called[chord] += 1
            return sum(numbers)

        return application

    def round(self, number):
        application = self.applications[number % 2]
        double, total = application.tasks["double"], application.tasks["total"]
        result = celery.chord([double.s(each) for each in range(8)], app=application)(total.s(chord=number))
        same(result.get(timeout=PATIENCE), 56)
        group = celery.group([double.s(each) for each in range(3)], app=application)()
        same(group.get(timeout=PATIENCE), [0, 2, 4])

    def check(self):
        same([chord for chord, times in self.called.items() if times != 1], [])


class OlderOrder:
    """Arguments in redis-py 2's order, in which the leaderboard package gives them."""

    def zadd(self, name, member, score):
        return super().zadd(name, {member: score})

    def zincrby(self, name, member, amount):
        return super().zincrby(name, amount, member)


class OlderPipeline(OlderOrder, redis.client.Pipeline):
    pass


class OlderRedis(OlderOrder, redis.Redis):
    def pipeline(self):
        return OlderPipeline(self.connection_pool, self.response_callbacks, True, None)


class Leaderboard:
    """The leaderboard package, which the gem of this name was ported to."""

    def __init__(self):
        host, port = first.rsplit(":", 1)
        connection = OlderRedis(host=host, port=int(port), db=3, decode_responses=True)
        self.board = leaderboard.leaderboard.Leaderboard("game", redis_connection=connection)
        self.scores = {}

    def round(self, number):
        player = f"player-{number % 40}"
        self.scores[player] = self.scores.get(player, 0) + number
        if number % 3:
            self.board.rank_member(player, self.scores[player], json.dumps({"round": number}))
        else:
            self.board.change_score_for(player, number, json.dumps({"round": number}))
        same(self.board.score_for(player), float(self.scores[player]))
        same(json.loads(self.board.member_data_for(player)), {"round": number})
        self.check()
        if number % 50 == 49:
            self.board.remove_member(player)
            same(self.board.check_member(player), False)
            del self.scores[player]

    def check(self):
        same(self.board.total_members(), len(self.scores))
        leaders = [(leader["member"], leader["rank"], leader["score"]) for leader in self.board.leaders(1, page_size=5)]
        best = sorted(self.scores.items(), key=lambda each: (each[1], each[0]), reverse=True)[:5]
        same(leaders, [(player, rank + 1, float(score)) for rank, (player, score) in enumerate(best)])
        around = self.board.around_me(best[0][0], page_size=5)
        same(around[0]["member"], best[0][0])


class MessageHistory:
    """LangChain's RedisChatMessageHistory: a list whose newest message comes first, as JSON, and expires."""

    def __init__(self):
        self.talks = [(RedisChatMessageHistory(str(talk), url=f"redis://{second}/0", ttl=3600), []) for talk in range(2)]

    def round(self, number):
        history, said = self.talks[number % 2]
        messages = [kind(f"{number}, it said. " * 150) for kind in [HumanMessage, AIMessage]]
        history.add_messages(messages)
        said.extend(messages)
        self.check()
        if len(said) > 60:
            history.clear()
            said.clear()

    def check(self):
        for history, said in self.talks:
            same(history.messages, said)


class DjangoRedis:
    """The methods of django-redis for hashes and sets."""

    def __init__(self):
        self.fields = {}

    def round(self, number):
        cache.hset("hash", f"field-{number}", {"deep": [number]})
        self.fields[f"field-{number}"] = {"deep": [number]}
        same(cache.hexists("hash", f"field-{number}"), True)
        if number % 3 == 0:
            same(cache.hdel("hash", f"field-{number}"), 1)
            del self.fields[f"field-{number}"]
        same(cache.hlen("hash"), len(self.fields))
        one, other, made = (f"{name}-{number}" for name in ["one", "other", "made"])
        same(cache.sadd(one, "a", "b", "c", 1), 4)
        same(cache.sadd(other, "c", "d"), 2)
        same((cache.scard(one), cache.sismember(one, 1), cache.smismember(one, "a", "z")), (4, True, [True, False]))
        same((cache.sinter(one, other), cache.sdiff(other, one)), ({"c"}, {"d"}))
        same(cache.sunion(one, other), {"a", "b", "c", "d", 1})
        same((cache.sunionstore(made, one, other), cache.sinterstore(made, one, other)), (5, 1))
        same((cache.sdiffstore(made, one, other), cache.smembers(made)), (3, {"a", "b", 1}))
        same((cache.smove(one, other, "a"), cache.smembers(other)), (True, {"a", "c", "d"}))
        same(cache.srem(one, "b", "z"), 1)
        same({cache.spop(one), cache.spop(one)}, {"c", 1})
        same((cache.spop(one), cache.has_key(one)), (None, False))
        assert cache.srandmember(other) in {"a", "c", "d"}
        same(set(cache.sscan_iter(other)), {"a", "c", "d"})
        same(cache.delete_many([other, made]), 2)

    def check(self):
        same(set(cache.hkeys("hash")), set(self.fields))


class Stranded:
    """A visitor count whose server is the node that is killed. While that is away, the library says that there is no connection."""

    def __init__(self):
        # By default it goes on trying for seconds.
        self.redis = client(doomed, retry=Retry(ConstantBackoff(0.1), 2))
        self.counted = 0
        self.unsure = 0

    def round(self, number):
        try:
            self.redis.hset("stranded", number, "seen")
            self.counted += 1
        except redis.ConnectionError:
            self.unsure += 1

    def check(self):
        assert self.counted <= self.redis.hlen("stranded") <= self.counted + self.unsure


wrong = []
may_work = threading.Event()


class Use(threading.Thread):
    """An application at work."""

    def __init__(self, kind):
        super().__init__(name=kind.__name__, daemon=True)
        self.application = kind()
        self.rounds = 0
        self.is_over = False
        self.is_pausing = False

    def run(self):
        for number in itertools.count():
            self.is_pausing = True
            may_work.wait()
            self.is_pausing = False
            if self.is_over:
                return
            try:
                self.application.round(number)
            except Exception:
                wrong.append(f"{self.name}, round {number}: {traceback.format_exc()}")
                return
            self.rounds += 1


def wait_until(is_so):
    """Waits for a state of the applications, or until one of them has failed."""
    end = time.monotonic() + PATIENCE
    while not wrong and not is_so():
        if time.monotonic() > end:
            wrong.append(f"too slow: {[(use.name, use.rounds) for use in uses]}")
        time.sleep(0.01)


logging.disable(logging.CRITICAL)
uses = [Use(kind) for kind in [SpringSession, Celery, Leaderboard, MessageHistory, DjangoRedis, Stranded]]
for use in uses:
    use.start()
for phase in ["whole", "without one", "whole again"]:
    before = [use.rounds for use in uses]
    may_work.set()
    wait_until(lambda: all(use.rounds >= rounds + 3 for use, rounds in zip(uses, before)))
    may_work.clear()
    wait_until(lambda: all(use.is_pausing for use in uses))
    if phase != "whole again":
        print("ready", flush=True)
        sys.stdin.readline()
for use in uses:
    use.is_over = True
may_work.set()
for use in uses:
    use.join(PATIENCE)
    try:
        use.application.check()
    except Exception:
        wrong.append(f"{use.name}, in the end: {traceback.format_exc()}")
print("\n".join(wrong) or "ok")
sys.stdout.flush()
# Celery's workers wait for tasks that will not come.
os._exit(min(len(wrong), 100))
