// Starts the page: it shows the view that the address names, and polls the cluster while the page is visible.

import { LoginError } from "./client.js";
import { readCluster } from "./cluster.js";
import { byId, update } from "./dom.js";
import { health } from "./health.js";
import { showKeys } from "./keys.js";
import { setUpLogin, showLogin } from "./login.js";
import { nodesView } from "./nodes.js";
import { ReplyError } from "./resp.js";
import { ringView } from "./ring.js";
import { workView } from "./work.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

const POLL_MS = 1000;

/** Each refusal adds to the ACL log, so a refused page polls rarely. */
const REFUSED_POLL_MS = 30_000;

/** @type {Record<string, (cluster: Cluster, route: URLSearchParams) => Node[] | Promise<Node[]>>} */
const LIVE_VIEWS = { ring: ringView, nodes: nodesView, work: workView };

const view = byId("view");

/** @type {Cluster | null} */
let cluster = null;

/** Counts the polling loops that were started. Only the latest one continues. */
let loops = 0;

function route() {
  const [name, query] = location.hash.slice(1).split("?");
  return { name: name === "keys" || Object.hasOwn(LIVE_VIEWS, name) ? name : "ring", query: new URLSearchParams(query) };
}

/** @param {number} loop */
async function poll(loop) {
  if (loop !== loops || document.hidden) return;
  const { name, query } = route();
  let error, content;
  try {
    const fresh = await readCluster(cluster);
    if (loop !== loops) return;
    cluster = fresh;
    update(byId("health"), [health(cluster, null)]);
    const clusterName = cluster.nodes.map((node) => node.status?.["cluster-name"]).find(Boolean);
    if (clusterName) document.title = byId("cluster-name").textContent = clusterName;
    content = await LIVE_VIEWS[name]?.(cluster, query);
  } catch (caught) {
    error = caught;
  }
  if (loop !== loops) return;
  if (content) update(view, content);
  if (error) update(byId("health"), [health(cluster, error)]);
  if (error instanceof LoginError) showLogin(true);
  view.classList.toggle("stale", Boolean(error) && name !== "keys");
  const isRefused = error instanceof LoginError || (error instanceof ReplyError && error.message.startsWith("NOPERM"));
  setTimeout(() => void poll(loop), isRefused ? REFUSED_POLL_MS : POLL_MS);
}

/** @param {boolean} startsOver Whether to discard the view even if it stays the same. */
function navigate(startsOver) {
  const { name, query } = route();
  if (startsOver || view.dataset.name !== name) view.replaceChildren();
  view.dataset.name = name;
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.getAttribute("href") === `#${name}` ? "page" : null;
  }
  if (name === "keys") showKeys(view, query);
  void poll(++loops);
}

window.addEventListener("hashchange", () => navigate(false));
document.addEventListener("visibilitychange", () => void poll(++loops));
setUpLogin(() => navigate(true));
navigate(true);
