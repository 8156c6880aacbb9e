// Measures the CPU time that the console costs the nodes, with no page and with each live view open.
//
//   COMPAT_BINARY=PATH [CONSOLE_SCREENSHOTS=DIR] node compat-tests/clients/console/cost.mjs [NODES [SECONDS]]

import { readFileSync, readdirSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Stage } from "./stage.mjs";

const [count = 3, seconds = 20] = process.argv.slice(2).map(Number);

function cpuSeconds({ process: { pid } }) {
  const threads = readdirSync(`/proc/${pid}/task`).map((thread) => readFileSync(`/proc/${pid}/task/${thread}/schedstat`, "utf8"));
  return threads.reduce((sum, line) => sum + parseInt(line) / 1e9, 0);
}

async function measure(label) {
  const before = stage.nodes.map(cpuSeconds);
  await sleep(1000 * seconds);
  const [serving, ...others] = stage.nodes.map((node, at) => (100 * (cpuSeconds(node) - before[at])) / seconds);
  const mean = others.reduce((sum, percent) => sum + percent, 0) / Math.max(1, others.length);
  console.log(`${label}: serving node ${serving.toFixed(2)}% of a core, each other node ${mean.toFixed(2)}%`);
}

const stage = new Stage();
// Many nodes on one machine need slower timers.
const slower = count > 10 ? ["--probe-period-ms=5000", "--suspicion-timeout-ms=60000", "--request-timeout-ms=10000"] : [];
for (let at = 0; at < count; at++) await stage.add(`--zone=zone-${at % 3}`, "--cache-bytes=16mb", ...slower);
await stage.stable(600);
await stage.openBrowser();
await measure("no page");
const page = await stage.browser.newPage();
for (const view of ["ring", "nodes", "work"]) {
  await page.goto(`${stage.nodes[0].url}#${view}`);
  await page.locator("main .card").first().waitFor();
  await measure(view);
  await stage.screenshots(page, `${count}-${view}`);
}
await stage.nodes.at(-1).kill();
await page.goto(`${stage.nodes[0].url}#ring`);
await page.locator("tr", { hasText: "unreachable" }).waitFor();
await stage.screenshots(page, `${count}-ring-broken`);
await stage.close();
