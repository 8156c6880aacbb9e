// Tests the console in headless Chromium, against real nodes. The tests share one cluster and run in order.
//
//   COMPAT_BINARY=PATH [CONSOLE_SCREENSHOTS=DIR] node --test compat-tests/clients/console/console.test.mjs

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as forward } from "node:http";
import { after, afterEach, before, test } from "node:test";
import { Stage, until } from "./stage.mjs";

const stage = new Stage();
const { nodes } = stage;
const complaints = [];
let page, redis;

// A busy machine must not make a node look slow, because the health line would then rightly say so.
const PATIENT = ["--request-timeout-ms=5000", "--suspicion-timeout-ms=10000"];

before(async () => {
  for (const zone of ["east", "north", "west"]) await stage.add(`--zone=${zone}`, ...PATIENT);
  await Promise.all([stage.stable(), stage.openBrowser()]);
  redis = nodes[0].client;
  page = await stage.browser.newPage({ viewport: { width: 1280, height: 720 } });
  page.on("pageerror", (error) => complaints.push(error.message));
  page.on("dialog", (dialog) => complaints.push(`a script opened a dialog: ${dialog.message()}`));
  page.on("console", (message) => /Content.Security.Policy/i.test(message.text()) && complaints.push(message.text()));
  page.on("request", (request) => request.url().startsWith("http://127.0.0.1:") || complaints.push(request.url()));
});
afterEach(() => assert.deepEqual(complaints.splice(0), []));
after(() => stage.close());

const open = (route) => page.goto(`${nodes[0].url}#${route}`);
const openKey = (key) => open(`keys?${new URLSearchParams({ key })}`);
const see = (selector, hasText, timeout = 60_000) => page.locator(selector, { hasText }).first().waitFor({ timeout });
const press = (name, scope = page) => scope.getByRole("button", { name, exact: true }).first().click();
const KEY = "[aria-label='The open key']";
const range = (length) => [...Array(length).keys()];
const write = (count, bytes) => Promise.all(range(count).map((n) => redis.set(`user:${n}`, Buffer.alloc(bytes, n))));
const siblings = async (...key) => (await redis.callBuffer("DYN.GET", ...key, "R", 3))[1];

async function look(name) {
  await stage.screenshots(page, name);
  await page.setViewportSize({ width: 390, height: 720 });
  assert.equal(await page.evaluate("document.documentElement.scrollWidth"), 390, `${name} is wider than a phone`);
  await page.setViewportSize({ width: 1280, height: 720 });
}

/** Reads and writes through the console at another address. */
async function resolveAt(url, client) {
  for (const value of ["one", "two"]) await client.call("DYN.SET", "remote", value);
  // The certificate is self-signed.
  const other = await stage.browser.newPage({ ignoreHTTPSErrors: true });
  try {
    await other.goto(`${url}#keys?key=remote`);
    await press("Keep only this", other.locator(".siblings > *", { hasText: "two" }));
    await other.locator(".done").waitFor();
    assert.deepEqual((await client.call("DYN.GET", "remote"))[1], ["two"]);
  } finally {
    await other.close();
  }
}

async function logIn(user, password) {
  await page.getByLabel("User", { exact: true }).fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

test("a healthy cluster shows its ring, traffic, slow log and backup", async () => {
  await write(300, 100);
  await open("ring");
  await see("#health", "All is well. All 3 nodes are up.");
  assert.deepEqual(await page.locator(".drawing textPath").allTextContents(), ["east", "north", "west"]);
  await see("tr", new RegExp(`${nodes[1].address}.*up.*north.*33%`));
  await look("ring");
  await open("nodes");
  await see("tr", new RegExp(`${nodes[2].address}.*\\d+\\.\\d+\\.\\d+.*used.*free.*MiB`));
  await until("the writes are in the latency chart", async () => Boolean(await page.getAttribute(".chart .series-2", "d")));
  await look("nodes");
  await nodes[1].client.config("SET", "slowlog-log-slower-than", 0);
  await nodes[1].client.set("through another node", "1");
  await open("work");
  await see("tr", new RegExp(`${nodes[1].address}.*set through another node`));
  await see("main", "never been backed up");
  await redis.call("DYN.BACKEDUP", 3 * 3600_000);
  await see("main", /backup began 3\sh ago/);
  await look("work");
});

test("a killed node is named within five seconds", async () => {
  await open("ring");
  await see("tr", nodes[2].address);
  await nodes[2].kill();
  await see("#health", `${nodes[2].address} is unreachable. Start it`, 5000);
  await see("tr", new RegExp(`${nodes[2].address}.*unreachable`));
  await look("ring-broken");
  await open("nodes");
  await see("tr", /unreachable/);
  await look("nodes-broken");
  await openKey("user:97");
  await see(`${KEY} tr`, new RegExp(`${nodes[2].address}.*no response`));
  await look("key-broken");
  nodes[2].start();
  await see("#health", "All is well.");
  await stage.stable();
});

test("two dead nodes of three do not look like one", async () => {
  await open("ring");
  await see("h1", /^\s*dynamis$/);
  await nodes[2].kill();
  await see("#health .health.warning", /All keys are still served\..*1 of 3, the first of them for \d+\ss/);
  await nodes[1].kill();
  await see("#health .health.critical", /100% of the keys have lost the majority of their replicas\..*2 of 3/);
  assert.doesNotMatch(await page.textContent("#health"), /still served/);
  await look("ring-without-majority");
  for (const node of nodes.slice(1)) node.start();
  await see("#health", "All is well.");
  await stage.stable();
});

test("each database is judged by its own policy, and the end of an outage is announced", async () => {
  await redis.call("DYN.DATABASE", 5, "R", 3);
  await nodes[2].kill();
  await see("#health .critical", "100% of the keys of database 5 lack the replicas that their policy needs.");
  assert.doesNotMatch(await page.textContent("#health"), /still served/);
  await redis.select(5);
  await assert.rejects(redis.get("key"));
  await redis.select(0);
  await see("#health", "requests at");
  await open("work");
  await see("main", `The entries of ${nodes[2].address} are missing.`);
  nodes[2].start();
  await see("#health .health.good", /All is well\..*The outage is over\./);
  await redis.call("DYN.DATABASE", 5, "R", 2);
  await stage.stable();
});

test("a full disk on another node is named with its remedy", async () => {
  await nodes[1].client.config("SET", "free-space-min-bytes", "1048576gb");
  await until("the health line names the node", async () => {
    await redis.set("probe", "1");
    return (await page.textContent("#health")).includes(`${nodes[1].address} is refusing writes. Check its free disk space`);
  });
  await nodes[1].client.config("SET", "free-space-min-bytes", "1mb");
  await see("#health", "All is well.");
});

test("a join is visible with its progress", async () => {
  await open("ring");
  // Without disk space the node cannot finish before the page has seen it.
  const fourth = await stage.add("--zone=west", ...PATIENT, "--free-space-min-bytes=1048576gb");
  fourth.flags.pop();
  await see("h2", "The ring is changing: copying");
  await see("tr", new RegExp(`${fourth.address}.*of \\d+ partitions copied.*disk is full`));
  await look("ring-joining");
  await until("the node has space", () => fourth.client.config("SET", "free-space-min-bytes", "1mb"));
  await see("#health", "All is well. All 4 nodes are up.");
  await see("tr", new RegExp(`${fourth.address}.*up.*west.*17%`));
  await stage.stable();
});

test("hints pile up while a node is down, and drain when it returns", async () => {
  await nodes[3].kill();
  await see("#health", `${nodes[3].address} is unreachable.`);
  await write(1000, 1000);
  await see("tr", new RegExp(`${nodes[3].address}.*unreachable.*\\d\\d\\sKiB`));
  await page.locator(".drawing .hint").first().waitFor({ state: "attached" });
  await look("ring-hints");
  await open("work");
  await see("tr", /handoff.*waiting.*KiB/);
  await look("work-broken");
  await open("ring");
  await see("th", "Hints waiting");
  nodes[3].start();
  await page.locator("th", { hasText: "Hints waiting" }).waitFor({ state: "detached", timeout: 60_000 });
  await see("#health", "All is well.");
  await stage.stable();
});

test("the keyboard keeps its place while the view is refreshed", async () => {
  await page.getByRole("link", { name: nodes[3].address }).focus();
  await page.keyboard.press("Enter");
  await see("main", `partitions that ${nodes[3].address} stores`);
  for (let polls = 0; polls < 2; polls++) await page.waitForResponse("**/commands");
  assert.equal(await page.evaluate("document.activeElement.textContent"), nodes[3].address);
  await look("ring-selected");
});

test("siblings appear side by side, and a merge spares one that was written meanwhile", async () => {
  await nodes[1].client.call("DYN.SET", "cart:7", "apples", "EX", 1000, "W", 3);
  await nodes[2].client.call("DYN.SET", "cart:7", "pears", "EX", 1000, "W", 3);
  await open("keys");
  await page.getByLabel("Pattern").fill("cart:*");
  await page.keyboard.press("Enter");
  await page.getByRole("link", { name: "cart:7" }).click();
  await see(`${KEY} tr`, /up to date.*apples/);
  assert.deepEqual((await page.locator(".siblings pre").allTextContents()).sort(), ["apples", "pears"]);
  const [left, right] = await Promise.all([0, 1].map((at) => page.locator(".siblings > *").nth(at).boundingBox()));
  assert.equal(left.y, right.y);
  await look("siblings");
  await nodes[3].client.call("DYN.SET", "cart:7", "plums", "EX", 1000, "W", 3);
  await page.getByLabel("Merged value").fill("apples,pears");
  await press("Write merged value");
  await see(".siblings", "plums");
  await see(".done", "The key had changed since you opened it");
  assert.deepEqual((await siblings("cart:7")).map(String).sort(), ["apples,pears", "plums"]);
  await press("Keep only this", page.locator(".siblings > *", { hasText: "apples,pears" }));
  await page.locator(".siblings").waitFor({ state: "detached" });
  assert.deepEqual((await siblings("cart:7")).map(String), ["apples,pears"]);
  assert.ok((await redis.ttl("cart:7")) > 0);
});

test("the sibling that is kept keeps its own deadline", async () => {
  for (const [kept, isLasting] of [["forever", true], ["temporary", false]]) {
    await redis.call("DYN.SET", kept, "forever", "W", 3);
    await redis.call("DYN.SET", kept, "temporary", "EX", 1000, "W", 3);
    await redis.call("DYN.SET", kept, "later", "EX", 90_000, "W", 3);
    await openKey(kept);
    await see(`${KEY} h2`, kept);
    await see(".siblings", /does not expire.*forever.*expires in 17\smin.*temporary.*expires in 25\sh.*later/);
    await press("Keep only this", page.locator(".siblings > *", { hasText: kept }));
    await see(".done", /Replaced 3\ssiblings with one value\.$/);
    const left = await redis.ttl(kept);
    assert.ok(isLasting ? left === -1 : left > 0 && left <= 1000, `${kept} has ${left} seconds left`);
  }
});

test("a search for siblings leads to the field, even in a large hash", async () => {
  await redis.hset("wide", Object.fromEntries(range(2000).map((n) => [`field-${n}`, "v"])));
  for (const field of ["field-7", "field-1999"]) await redis.call("DYN.SET", "wide", "FIELD", field, `rival of ${field}`, "W", 3);
  await open("keys?match=wide&siblings=1");
  await page.getByRole("link", { name: "field-1999" }).click();
  await press("Keep only this", page.locator(".siblings > *", { hasText: "rival of field-1999" }));
  await see(".done", "Replaced 2 siblings");
  assert.deepEqual((await siblings("wide", "FIELD", "field-1999")).map(String), ["rival of field-1999"]);
});

test("a binary name can be searched for as it is shown", async () => {
  await redis.set(Buffer.from("bin[\xfe\x00]\\:1", "latin1"), "1");
  await open("keys?match=bin*");
  const shown = await page.locator(".found code", { hasText: "bin[" }).textContent();
  for (const pattern of [shown, `${shown.slice(0, -2)}*`]) {
    await open(`keys?${new URLSearchParams({ match: pattern })}`);
    await page.waitForFunction((value) => globalThis.document.querySelector("main input").value === value, pattern);
    await see(".found", shown);
  }
});

test("the keys with siblings are listed, and each opens in the key view", async () => {
  await redis.set("list:merged", "one");
  for (const value of ["one", "two", "three"]) await redis.call("DYN.SET", "list:string", value, "W", 3);
  for (const value of ["one", "two"]) await redis.call("DYN.SET", "list:hash", "FIELD", "f", value, "W", 3);
  await open("keys?match=list:*");
  await see(".found", "list:merged");
  await page.getByLabel("Show").selectOption("With siblings");
  await press("Search");
  await see(".found", /list:hash siblings in 1\sfield.*list:string 3\ssiblings/);
  assert.equal(await page.locator(".found li").count(), 2);
  await page.getByRole("link", { name: "list:string" }).click();
  await see(".siblings", "three");
  await look("sibling-list");
  await press("Keep only this");
  await see(".done", "Replaced 3 siblings");
  await press("Search");
  await page.getByRole("link", { name: "list:string" }).waitFor({ state: "detached" });
});

test("the siblings of a field can be resolved, and binary values survive the editor", async () => {
  const binary = Buffer.concat([Buffer.from(range(256)), Buffer.from("\\x41 é\r\n\ufeff")]);
  await redis.hset("profile", "name", "Ada");
  for (const value of [binary, "text"]) await redis.call("DYN.SET", "profile", "FIELD", "photo", value, "W", 3);
  await redis.call("HEXPIRE", "profile", 5 * 86_400, "FIELDS", 1, "photo");
  await openKey("profile");
  await see(`${KEY} tr`, "in 5\u00a0days");
  await press("Resolve");
  await press("Copy to editor", page.locator(".siblings > *", { hasText: "\\x00\\x01" }));
  await look("field-siblings");
  await press("Write merged value");
  await see(".done", "Replaced 2 siblings");
  assert.deepEqual(await siblings("profile", "FIELD", "photo"), [binary]);
  assert.equal(await redis.hget("profile", "name"), "Ada");
  assert.ok((await redis.call("HTTL", "profile", "FIELDS", 1, "photo"))[0] > 0, "the merged value keeps the deadline");
});

test("the siblings of a JSON document resolve to a document", async () => {
  await redis.call("JSON.SET", "order", "$", '{"items":[1]}');
  await redis.call("DYN.SET", "order", "FIELD", "", '{"items":[2]}', "W", 3);
  await openKey("order");
  await see(KEY, "A JSON document");
  assert.deepEqual(await page.locator(".siblings pre").allTextContents(), ['{"items":[1]}', '{"items":[2]}']);
  await page.getByLabel("Merged value").fill('{"items": [1, 2]');
  await press("Write merged value");
  await see(`${KEY} .error`, "EOF while parsing");
  await page.getByLabel("Merged value").fill('{"items": [1, 2]}');
  await press("Write merged value");
  await see(".done", "Replaced 2 siblings");
  assert.equal(await redis.call("JSON.GET", "order", "items"), "[1,2]");
});

test("markup in keys and values stays text", async () => {
  const markup = `<script>alert(1)</script><img src=x onerror="alert(2)">`;
  await redis.set(markup, markup);
  await redis.set(Buffer.from("<\xff\x00&key=#", "latin1"), "found");
  await open("keys?match=<*");
  await page.getByRole("link", { name: markup }).click();
  await see(`${KEY} tr`, markup);
  assert.deepEqual([await page.textContent(`${KEY} h2`), await page.textContent(`${KEY} pre`)], [markup, markup]);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await look("markup");
  await page.getByRole("link", { name: "<\\xff\\x00&key=#" }).click();
  await see(`${KEY} pre`, "found");
  // The node has restarted since an earlier test lowered this threshold.
  await nodes[1].client.config("SET", "slowlog-log-slower-than", 0);
  await nodes[1].client.set(markup, markup);
  await open("work");
  await see("td code", markup);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await assert.rejects(page.evaluate("document.body.innerHTML = '<b>'"), /TrustedHTML/);
  complaints.length = 0;
});

test("a Bloom filter shows its items and capacity", async () => {
  await redis.call("BF.INSERT", "filter", "CAPACITY", 1234, "NONSCALING", "ITEMS", "a", "b");
  await openKey("filter");
  await see(KEY, "A Bloom filter of 2 items");
  await see(`${KEY} [aria-label=Contents]`, "1234");
});

test("every type is paged without a gap or a repeat", async () => {
  const items = range(120).map((n) => `item-${n}-${"x".repeat(80)}`);
  await redis.rpush("list", items);
  await redis.sadd("set", items);
  await redis.hset("hash", Object.fromEntries(items.map((item) => [item, "v"])));
  await redis.zadd("zset", ...items.flatMap((item, score) => [score, item]));
  await Promise.all(items.map((item) => redis.xadd("stream", "*", "field", item)));
  await redis.set("string", "€".repeat(8000));
  const readAll = async (key, selector) => {
    await openKey(key);
    await see(`${KEY} h2`, key);
    const texts = [];
    for (let number = 1; ; number++) {
      await see(`${KEY} [role=status]`, `Page ${number}`);
      texts.push(...(await page.locator(`${KEY} ${selector}`).allTextContents()));
      if (await page.locator(KEY).getByRole("button", { name: "Next" }).isDisabled()) return texts;
      await press("Next", page.locator(KEY));
    }
  };
  for (const key of ["list", "set", "hash", "zset", "stream"]) {
    const texts = await readAll(key, "[aria-label=Contents] code");
    assert.deepEqual(texts.filter((text) => text.startsWith("item-")).sort(), items.toSorted(), key);
    await look(key);
  }
  assert.equal((await readAll("string", "pre")).join(""), "€".repeat(8000));
  await redis.setrange("large", 9_000_000, "x");
  await openKey("large");
  await see(`${KEY} pre`, "\\x00");
  await redis.rpush("large-elements", range(12).map(() => "y".repeat(800_000)));
  await openKey("large-elements");
  await see(`${KEY} td`, /Show all 781\sKiB/);
});

test("another site cannot run a command through the browser", async () => {
  const site = createServer((_, response) => response.end("another site")).listen(0, "127.0.0.1");
  await once(site, "listening");
  const other = await stage.browser.newPage();
  await other.goto(`http://127.0.0.1:${site.address().port}/`);
  const outcomes = await other.evaluate(async (url) => {
    const request = { method: "POST", body: "SET forged 1\r\nQUIT\r\n", headers: { "Content-Type": "application/x-resp" } };
    return (await Promise.allSettled([fetch(url, request), fetch(url, { ...request, mode: "no-cors" })])).length;
  }, `${nodes[0].url}commands`);
  await other.close();
  site.close();
  assert.deepEqual([outcomes, await redis.exists("forged")], [2, 0]);
});

test("the console works under a path of a reverse proxy", async () => {
  const proxy = createServer((request, response) => {
    if (!request.url.startsWith("/tools/dynamis/")) return response.writeHead(404).end();
    const { method, headers } = request;
    const relay = (answer) => answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    const url = nodes[0].url + request.url.slice("/tools/dynamis/".length);
    return request.pipe(forward(url, { method, headers }, relay).on("error", () => response.destroy()));
  }).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  await resolveAt(`http://127.0.0.1:${proxy.address().port}/tools/dynamis/`, redis).finally(() => proxy.close());
});

test("the console works over TLS", async () => {
  const node = await stage.addWithTls();
  await until("the node serves", () => node.client.set("probe", "1"));
  await resolveAt(node.url.replace("http:", "https:"), node.client);
});

test("regions show their round trips and their lag", async () => {
  await redis.call("DYN.REGIONS", "west", "east", "north");
  await open("nodes");
  await see("tr", /east to west.*2 of 2.*\d.*s.*up to date/);
  await look("regions");
});

test("a read-only user sees siblings but cannot resolve them", async () => {
  for (const value of ["one", "two"]) await redis.call("DYN.SET", "guarded", value, "W", 3);
  await redis.acl("SETUSER", "reader", "on", ">secret", "~*", "+@read");
  await redis.acl("SETUSER", "default", "resetpass", ">sesame");
  await redis.auth("sesame");
  await openKey("guarded");
  await see("#health", "Log in to see the cluster.");
  await logIn("reader", "wrong");
  await see("#login-error", "WRONGPASS");
  await look("login");
  await logIn("reader", "secret");
  await see("#health", "All is well.");
  await press("Keep only this");
  await see(`${KEY} .error`, "NOPERM this user has no permissions to run the 'dyn.set' command");
  await look("refused");
  assert.equal((await siblings("guarded")).length, 2);
});

test("logging out hides the data", async () => {
  await press("Log out");
  await see("#health", "Log in to see the cluster.");
  assert.doesNotMatch(await page.textContent("main"), /Sibling 1/);
  await logIn("reader", "secret");
  await see(KEY, "Sibling 1");
});

test("the page says when its own node is gone", async () => {
  await open("ring");
  await see("tr", nodes[0].address);
  await nodes[0].kill();
  await see("#health", /does not respond.*open another node's console/);
  await look("gone");
});
