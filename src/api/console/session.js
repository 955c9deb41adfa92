// @ts-check
"use strict";

// Signing in and out. The token is only in this page's memory, so a reload or a new tab asks again.

/** @typedef {{ name: string, sees_all_commands: boolean, sees_all_clients: boolean }} User */
/** @typedef {{ name: string, token: string }} Login */

const session = {
  /** @type {Login | null} */
  login: null,
  /**
   * The user as the server sees it; undefined for an anonymous one with all rights.
   * @type {User | undefined}
   */
  user: undefined,
  /**
   * Set while the form is shown because the server needs a token. Requests wait for it.
   * @type {PromiseWithResolvers<void> | null}
   */
  needed: null,
  /** Whether the form has taken the place of the dialog in which an element is edited. */
  hidesElement: false,
};

const elementDialog = /** @type {HTMLDialogElement} */ (byId("element"));
const loginForm = /** @type {HTMLFormElement} */ (byId("login"));
const loginName = /** @type {HTMLInputElement} */ (byId("login-name"));
const loginToken = /** @type {HTMLInputElement} */ (byId("login-token"));

/**
 * @param {string} id
 * @param {boolean} isVisible
 */
function setVisible(id, isVisible) {
  /** @type {HTMLElement} */ (byId(id)).hidden = !isVisible;
}

/**
 * The headers that identify the console and its user. The first one keeps the browser from asking
 * for a login of its own.
 *
 * @param {Login | null} login
 * @returns {Record<string, string>}
 */
function loginHeaders(login) {
  if (!login) return { "X-Sage-Console": "1" };

  // `fetch` sends one byte for each character, and the server expects UTF-8.
  const bytes = new TextEncoder().encode(`Bearer ${login.name}:${login.token}`);
  return { "X-Sage-Console": "1", Authorization: String.fromCharCode(...bytes) };
}

/**
 * Asks for a token, because the server has refused this login.
 *
 * @param {Login | null} refused
 */
function requireLogin(refused) {
  // The refusal may be older than the current login.
  if (refused !== session.login || session.needed) return;

  session.needed = Promise.withResolvers();
  showLoginForm(refused ? "Your token is no longer valid. Sign in again to go on." : "");
}

/** @param {string} message */
function showLoginForm(message) {
  session.hidesElement ||= elementDialog.open;
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  setVisible("views", false);
  setVisible("offline", false);
  setVisible("login", true);
  setVisible("sign-in", false);
  setVisible("to-docs", false);
  setVisible("login-cancel", !session.needed);
  show(byId("login-state"), message);

  // The hidden views have what this user has seen and typed. Another one must sign out first.
  loginName.readOnly = session.login !== null;
  (session.login ? loginToken : loginName).focus();
}

function closeLoginForm() {
  loginToken.value = "";
  setVisible("login", false);
  setVisible("views", true);
  if (session.hidesElement) elementDialog.showModal();
  session.hidesElement = false;
  showAccount();
}

function showAccount() {
  show(byId("user"), session.login ? `Signed in as ${session.login.name}` : "");
  setVisible("sign-out", session.login !== null);
  const isAnonymous = session.login === null && loginForm.hidden === true;
  setVisible("sign-in", isAnonymous);
  // A link sends no token. So the browser would ask for one, and keep it after the user signs out.
  setVisible("to-docs", isAnonymous);
}

/**
 * Loads the user's rights, which may have changed.
 *
 * @param {RequestInit} options
 */
async function pollUser(options) {
  session.user = (await (await send("GET", "./", {}, options)).json()).user;
  showAccount();
}

/** Checks the credentials in the form. That needs no quorum. */
async function signIn() {
  const login = { name: loginName.value.trim() || "default", token: loginToken.value.trim() };
  const { user } = await (await sendAs(login, "GET", "./", {}, {})).json();

  // A cluster that needs no password ignores the name of an unknown user.
  if (user?.name !== login.name) throw new RequestError("unauthorized", "unknown user");

  const isNew = session.login === null;
  session.needed?.resolve();
  Object.assign(session, { login, user, needed: null });
  closeLoginForm();
  if (isNew) reloadViews();
}

/** A new page has neither the token nor any data. */
async function signOut() {
  if (isEdited() && !(await confirmed("Discard the changes that are not saved?", "Discard"))) return;
  openEditor(undefined);
  sessionStorage.clear();
  history.replaceState(null, "", "#/cluster");
  location.reload();
}

loginForm.addEventListener("submit", (event) => {
  event.preventDefault();
  show(byId("login-state"));
  signIn().catch((error) => {
    const isWrong = error.kind === "unauthorized" && error.code !== "too_many_attempts";
    show(byId("login-state"), isWrong ? "The user or the password is wrong." : sentence(error.message));
    loginToken.select();
  });
});
byId("login-cancel")?.addEventListener("click", closeLoginForm);
byId("sign-in")?.addEventListener("click", () => showLoginForm(""));
byId("sign-out")?.addEventListener("click", signOut);
