// Real nodes and a real browser for the console's tests. COMPAT_BINARY names the server.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { Redis } from "ioredis";
import { chromium } from "playwright-core";

export async function until(what, holds, seconds = 60) {
  for (const end = Date.now() + 1000 * seconds; !(await holds().catch(() => false)); await sleep(50)) {
    if (Date.now() > end) throw new Error(`timed out waiting until ${what}`);
  }
}

// These ports lie below those that the system gives to outgoing connections, and above those of the Rust tests.
let nextPort = 31_000;

async function freePort() {
  for (;;) {
    const [server, port] = [createServer(), nextPort++];
    const isFree = await once(server.listen(port, "127.0.0.1"), "listening").then(Boolean, () => false);
    if (isFree) return new Promise((resolve) => server.close(() => resolve(port)));
  }
}

export class Stage {
nodes = [];
  /** The nodes that are clusters of their own. */
  loners = [];
  folder = mkdtempSync(join(tmpdir(), "dynamis-console-"));

  constructor() {
    process.on("exit", () => {
      [...this.nodes, ...this.loners].forEach((node) => node.process?.kill("SIGKILL"));
      rmSync(this.folder, { recursive: true, force: true, maxRetries: 5 });
    });
    process.on("SIGTERM", () => process.exit(1));
  }

  /** Starts one more node, which founds the cluster or joins it. */
  add(...flags) {
    return this.addTo(this.nodes, flags);
  }

  /** Starts a single node that also accepts TLS. */
  async addWithTls() {
    const [certificate, key] = ["pem", "key"].map((ending) => join(this.folder, `node.${ending}`));
    const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -addext subjectAltName=IP:127.0.0.1";
    execFileSync("openssl", [...request.split(" "), "-keyout", key, "-out", certificate], { stdio: "ignore" });
    const files = [`--tls-cert-file=${certificate}`, `--tls-key-file=${key}`, `--tls-ca-cert-file=${certificate}`];
    return this.addTo(this.loners, [`--tls-port=${await freePort()}`, "--cluster-view-tls-port=0", "--tls-auth-clients=no", ...files]);
  }

  async addTo(nodes, flags) {
    const [port, bus, admin] = [await freePort(), await freePort(), await freePort()];
    const dir = join(this.folder, String(port));
    const own = { port, "cluster-port": bus, "admin-port": admin, "cluster-view-port": 0, dir };
    const seeds = nodes.length > 0 ? [`--seeds=127.0.0.1:${nodes[0].bus}`] : [];
    const all = [...Object.entries(own).map(([name, value]) => `--${name}=${value}`), ...seeds];
    const node = {
      flags,
      bus,
      log: `${dir}.log`,
      address: `127.0.0.1:${port}`,
      url: `http://127.0.0.1:${admin}/`,
      client: new Redis(port, "127.0.0.1", { retryStrategy: () => 100, maxRetriesPerRequest: 0 }).on("error", () => {}),
      start() {
        const stdio = ["ignore", "ignore", openSync(node.log, "a")];
        node.process = spawn(process.env.COMPAT_BINARY, [...all, ...node.flags], { stdio });
      },
      kill: () => node.process.kill("SIGKILL") && once(node.process, "exit"),
    };
    nodes.push(node);
    node.start();
    return node;
  }

  /** Waits until every node has its share and reaches all others. */
  stable(seconds) {
    const isStable = async ({ client }) => {
      const [info, change] = [await client.info("dynamo"), await client.call("DYN.RING", "CHANGE")];
      return info.includes(`members_up:${this.nodes.length}\r`) && JSON.stringify(change).includes('"stable"');
    };
    const isReady = async (node) => (await fetch(`${node.url}readyz`)).ok && isStable(node);
    return until("the cluster is stable", async () => (await Promise.all(this.nodes.map(isReady))).every(Boolean), seconds);
  }

  async openBrowser() {
    const executablePath = process.env.PATH.split(delimiter).map((folder) => join(folder, "chromium")).find(existsSync);
    if (!executablePath) throw new Error("chromium is not on PATH; compat-tests/install installs it");
    this.browser = await chromium.launch({ executablePath, args: ["--disable-quic", "--disable-gpu"] });
  }

  /** Saves every variant of the page's look, if CONSOLE_SCREENSHOTS names a directory. */
  async screenshots(page, name) {
    if (!process.env.CONSOLE_SCREENSHOTS) return;
    for (const [variant, width, colorScheme] of [["phone", 390, "dark"], ["dark", 1280, "dark"], ["light", 1280, "light"]]) {
      await page.setViewportSize({ width, height: 720 });
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: join(process.env.CONSOLE_SCREENSHOTS, `${name}-${variant}.png`), fullPage: true });
    }
  }

  /** Stops everything, and fails if a node has logged a panic. */
  async close() {
    await this.browser?.close();
    const nodes = [...this.nodes, ...this.loners];
    nodes.forEach((node) => node.client.disconnect());
    await Promise.all(nodes.map((node) => node.kill()));
    const panics = nodes.flatMap((node) => readFileSync(node.log, "utf8").match(/^.*panicked.*/gm) ?? []);
    if (panics.length > 0) throw new Error(`a node panicked: ${panics[0]}`);
  }
}
