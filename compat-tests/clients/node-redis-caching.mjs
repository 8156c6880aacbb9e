// Checks that a write through another node invalidates node-redis's client-side cache: node-redis-caching.mjs READER WRITER

import { setTimeout as sleep } from 'node:timers/promises';
import { BasicClientSideCache, createClient } from 'redis';
import { expect, fail, finish } from './check.mjs';

const [readerAddress, writerAddress] = process.argv.slice(2);
const cache = new BasicClientSideCache();
const reader = createClient({ url: `redis://${readerAddress}`, RESP: 3, clientSideCache: cache });
const writer = createClient({ url: `redis://${writerAddress}` });
await Promise.all([reader, writer].map((client) => client.on('error', fail).connect()));

for (const value of ['one', 'two', 'three']) {
  await writer.set('node:cached', value);
  const deadline = Date.now() + 20_000;
  while ((await reader.get('node:cached')) !== value && Date.now() < deadline) {
    await sleep(10);
  }
  expect('the value after a write', await reader.get('node:cached'), value);
}

for (let read = 0; read < 1000; read++) {
  await reader.get('node:cached');
}
expect('most reads come from the cache', cache.stats().hitCount > 900, true);
finish();
