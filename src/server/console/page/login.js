// The login form.

import { logIn } from "./client.js";
import { byId, messageOf } from "./dom.js";

const [form, toggle, error] = ["login", "user", "login-error"].map(byId);
const [user, password] = /** @type {HTMLInputElement[]} */ (["login-user", "login-password"].map(byId));

/** @param {boolean} isOpen */
export function showLogin(isOpen) {
  if (form.hidden !== isOpen) return;
  form.hidden = !isOpen;
  toggle.ariaExpanded = String(isOpen);
  (isOpen ? user : toggle).focus();
}

/** @param {() => void} onLogin */
export function setUpLogin(onLogin) {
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
    showLogin(false);
    onLogin();
  });
}
