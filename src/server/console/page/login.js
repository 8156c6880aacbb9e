// Logging in and out.

import { logIn, logOut } from "./client.js";
import { byId, messageOf } from "./dom.js";

const [form, toggle, error, leave] = ["login", "user", "login-error", "log-out"].map(byId);
const [user, password] = /** @type {HTMLInputElement[]} */ (["login-user", "login-password"].map(byId));

/** @param {boolean} isOpen */
export function showLogin(isOpen) {
  if (form.hidden !== isOpen) return;
  form.hidden = !isOpen;
  toggle.ariaExpanded = String(isOpen);
  (isOpen ? user : toggle).focus();
}

/** @param {() => void} onChange It is called whenever the user has changed. */
export function setUpLogin(onChange) {
  leave.addEventListener("click", () => {
    logOut();
    [leave.hidden, toggle.textContent] = [true, "Log in"];
    toggle.focus();
    onChange();
  });
  toggle.addEventListener("click", () => showLogin(Boolean(form.hidden)));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    try {
      await logIn({ user: user.value, password: password.value });
    } catch (refusal) {
      [error.hidden, error.textContent] = [false, messageOf(refusal)];
      return;
    }
    [error.hidden, password.value, toggle.textContent] = [true, "", `User: ${user.value}`];
    leave.hidden = false;
    showLogin(false);
    onChange();
  });
}
