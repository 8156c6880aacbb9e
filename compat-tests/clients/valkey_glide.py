"""Tests Valkey GLIDE.

    valkey_glide.py standalone|cluster HOST:PORT
    valkey_glide.py scan HOST:PORT:PID...     stops one of these nodes during a scan of the cluster view
"""

import asyncio
import os
import signal
import statistics
import sys

import glide
import redis

TIMEOUT_MS = 10_000


async def connect(mode, nodes, protocol=glide.ProtocolVersion.RESP3):
    client, configuration, advanced = {
        "standalone": (glide.GlideClient, glide.GlideClientConfiguration, glide.AdvancedGlideClientConfiguration),
        "cluster": (glide.GlideClusterClient, glide.GlideClusterClientConfiguration, glide.AdvancedGlideClusterClientConfiguration),
    }[mode]
    addresses = [glide.NodeAddress(host, int(port)) for host, port, *_ in nodes]
    patient = advanced(connection_timeout=TIMEOUT_MS)
    return await client.create(configuration(addresses, protocol=protocol, request_timeout=TIMEOUT_MS, advanced_config=patient))


async def commands(mode, nodes):
    for protocol in glide.ProtocolVersion:
        client = await connect(mode, nodes, protocol)
        await client.flushall()
        values = {f"key:{number}": b"%d" % number for number in range(20)}
        await client.mset(values)
        assert await client.mget(list(values)) == list(values.values())
        assert await client.dbsize() == len(values)
        # These calls share one connection.
        assert sorted(await asyncio.gather(*(client.incr("counter") for _ in range(50)))) == list(range(1, 51))
        batch = (glide.Batch if mode == "standalone" else glide.ClusterBatch)(is_atomic=True)
        batch.hset("{job}:data", {"field": "value"}).rpush("{job}:queue", ["1"]).hgetall("{job}:data")
        assert await client.exec(batch, raise_on_error=True) == [1, 1, {b"field": b"value"}]
        assert await client.blpop(["{job}:queue"], 1) == [b"{job}:queue", b"1"]
        assert await client.invoke_script(glide.Script("return redis.call('INCR', KEYS[1])"), keys=["counter"]) == 51
        assert (await client.custom_command(["DYN.GET", "key:7"]))[1] == [b"7"]
        await client.close()


def masters(node):
    """Returns the port of each range's master as one node sees them, starting with slot 0."""
    with redis.Redis(node[0], int(node[1])) as connection:
        return [master[1] for _, _, master in connection.execute_command("CLUSTER", "SLOTS")]


async def primaries(client):
    """Returns the masters in GLIDE's own slot map, or none while one of them does not respond."""
    try:
        return list(await client.custom_command(["CLUSTER", "MYID"], glide.AllPrimaries()))
    except glide.RequestError:
        return []


async def scan(nodes):
    client, keys = await connect("cluster", nodes), {b"key:%d" % number for number in range(600)}
    await client.mset(dict.fromkeys(keys, "value"))
    # GLIDE starts with the master of slot 0, which has about a third of the keys. The victim's slots lie between its own.
    first, *others = masters(nodes[0])
    port = statistics.mode(port for port in others[: len(others) // 3] if port != first)
    victim = next(node for node in nodes if int(node[1]) == port)
    cursor, found = glide.ClusterScanCursor(), set()
    while not cursor.is_finished():
        cursor, page = await client.scan(cursor, count=10)
        found.update(page)
        if victim in nodes and len(found) > len(keys) / 4:
            nodes.remove(victim)
            os.kill(int(victim[2]), signal.SIGTERM)
            while any(port in masters(node) for node in nodes):
                await asyncio.sleep(0.05)
            # A redirect or a broken connection makes GLIDE reload the slot map, as in any busy application.
            while len(await primaries(client)) != len(nodes):
                await asyncio.gather(*map(client.get, list(keys)[:20]), asyncio.sleep(0.1), return_exceptions=True)
    assert found == keys, f"the scan missed {len(keys - found)} keys"
    await client.close()


mode, nodes = sys.argv[1], [node.split(":") for node in sys.argv[2:]]
asyncio.run(scan(nodes) if mode == "scan" else commands(mode, nodes))
