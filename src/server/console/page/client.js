// Runs commands on the node that served the page. Each call is a new connection, which logs in first.

import { ReplyError, decode, encode } from "./resp.js";

/** @typedef {import("./resp.js").Command} Command */
/** @typedef {{user: string, password: string}} Login */

/** The node requires a login, or has rejected the current one. */
export class LoginError extends Error {}

/** The replies exceed the console's limit. */
export class TooLargeError extends Error {}

/** This is longer than the node's own limit, so it applies only if the node hangs. */
const TIMEOUT_MS = 12_000;

/** @type {Login | null} */
let current = null;

/**
 * Uses these credentials from now on, if the node accepts them.
 * @param {Login} login
 */
export async function logIn(login) {
  await send([], 0, login);
  current = login;
}

export function logOut() {
  current = null;
}

/**
 * Runs commands and returns their replies, which may include a ReplyError.
 * @param {Command[]} commands
 */
export function attempt(commands, database = 0) {
  return send(commands, database, current);
}

/**
 * Runs commands and returns their replies. Throws the first error among them.
 * @param {Command[]} commands
 */
export async function run(commands, database = 0) {
  const replies = await attempt(commands, database);
  const error = replies.find((reply) => reply instanceof ReplyError);
  if (error) throw error;
  return replies;
}

/**
 * @param {Command[]} commands
 * @param {number} database
 * @param {Login | null} login
 */
async function send(commands, database, login) {
  const hello = ["HELLO", 3, ...(login ? ["AUTH", login.user, login.password] : []), "SETNAME", "console"];
  const preamble = database === 0 ? [hello] : [hello, ["SELECT", database]];
  const replies = decode(await post(encode([...preamble, ...commands, ["QUIT"]])));
  const refusal = replies.slice(0, preamble.length).find((reply) => reply instanceof ReplyError);
  if (refusal?.message.startsWith("NOAUTH")) throw new LoginError("Log in first.");
  if (refusal) throw refusal.message.startsWith("WRONGPASS") ? new LoginError(refusal.message) : refusal;
  if (replies.length < preamble.length + commands.length) {
    throw new Error("The node closed the connection early. A write may have taken effect.");
  }
  return replies.slice(preamble.length, preamble.length + commands.length);
}

/** @param {Blob} body */
async function post(body) {
  const headers = { "Content-Type": "application/x-resp" };
  let response, bytes;
  try {
    response = await fetch("commands", { method: "POST", headers, body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    bytes = new Uint8Array(await response.arrayBuffer());
  } catch (cause) {
    throw new Error(`The node at ${location.host} does not respond.`, { cause });
  }
  if (response.ok) return bytes;
  if (response.status === 507) throw new TooLargeError("This is too large for the console. Read it with redis-cli.");
  throw new Error(`The node at ${location.host} says: ${new TextDecoder().decode(bytes).trim()}.`);
}
