// The helpers and the token that the status page and the data browser share.
"use strict";

const EVERY_MS = 2000;
const TIMEOUT_MS = 5000;
const isLoopback = (host) => /^(localhost|127(\.\d+){3}|\[::1\])$/.test(host);
const IS_PRIVATE = location.protocol === "https:" || isLoopback(location.hostname);
const NOT_PRIVATE = "This page needs a token, which it sends only over HTTPS or to a loopback address.";

const byId = (id) => document.getElementById(id);
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const fine = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const counted = (count, noun) => `${whole.format(count)} ${noun}${count === 1 ? "" : "s"}`;

function duration(ms) {
  const seconds = ms / 1000;
  if (seconds < 10) return `${fine.format(seconds)} s`;
  if (seconds < 120) return `${whole.format(seconds)} s`;
  if (seconds < 7200) return `${whole.format(seconds / 60)} min`;
  return seconds < 172800 ? `${whole.format(seconds / 3600)} h` : `${whole.format(seconds / 86400)} days`;
}

// Formats a Unix time like "2030-01-31 23:59:59", in the browser's time zone.
const dateTime = (ms) => new Date(ms - 60000 * new Date(ms).getTimezoneOffset()).toISOString().slice(0, 19).replace("T", " ");

// Sets the text only if it has changed, so that text selections and screen readers are not disturbed.
function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

// Like `say`, for a message of a node. Its commands and settings are between backticks, and become code.
function sayMessage(element, text) {
  if (element.message === text) return;
  element.message = text;
  // A long list of shards may wrap after its commas, instead of inside a number.
  const prose = (part) => part.split(/(?<=,)(?=\d)/).flatMap((piece, index) => (index ? [make("wbr"), piece] : [piece]));
  const parts = text.split(/`(ostraka [^`]+|--[a-z-]+|[a-z_]+[._][a-z_.]+)`/);
  element.replaceChildren(...parts.flatMap((part, index) => (index % 2 ? [make("code", "", part)] : prose(part))));
}

// Gives `parent` one child per item, in order. A child is created once per key, and updated afterwards.
function list(parent, items, key, create, update) {
  const present = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const taken = new Set();
  items.forEach((item, index) => {
    let name = String(key(item));
    while (taken.has(name)) name += "'"; // Different names may look the same.
    taken.add(name);
    let child = present.get(name);
    present.delete(name);
    if (!child) {
      child = create(item);
      child.dataset.key = name;
    }
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
    update(child, item);
  });
  for (const child of present.values()) child.remove();
}

// The pages get their content after they have loaded, so the browser cannot restore a position after Back or a reload.
// The entry of the history therefore keeps it.
history.scrollRestoration = "manual";
const SAVE_DELAY_MS = 100; // Browsers limit the rate of changes to the history.
const identityOf = (control) => control.getAttribute("href") ?? control.ariaLabel ?? (control.id || control.textContent);
const controlsIn = (element) => [...element.querySelectorAll("a, button, [tabindex]")];
let shownAddress = null; // The address whose content is on the screen.
let saveTimer = null;

function savePosition() {
  clearTimeout(saveTimer);
  if (shownAddress !== location.href) return;
  const isInside = document.querySelector("main").contains(document.activeElement.parentElement);
  history.replaceState({ ...history.state, scrollY, focus: isInside ? identityOf(document.activeElement) : null }, "");
}

// Call this whenever the content of the current address has been shown. A new entry of the history starts at `initialY`.
function restorePosition(takesFocus = false, initialY = 0) {
  if (shownAddress === location.href) return;
  shownAddress = location.href;
  const content = document.querySelector("main");
  const focused = controlsIn(content).find((control) => identityOf(control) === history.state?.focus);
  if (focused || (takesFocus && !content.contains(document.activeElement))) (focused ?? content).focus({ preventScroll: true });
  scrollTo(0, history.state?.scrollY ?? initialY);
}

for (const type of ["click", "submit"]) window.addEventListener(type, savePosition, true);
for (const type of ["scroll", "focusin"]) {
  window.addEventListener(type, () => {
    clearTimeout(saveTimer);
    saveTimer = setTimeout(savePosition, SAVE_DELAY_MS);
  });
}

// The token is never put into a URL or a cookie. It is in the tab's storage only on the way from one of these pages to another.
const PAGES = ["./", "locks", "data"].map((path) => new URL(path, location).href);
const HANDOVER = `ostraka-token ${PAGES[0]}`; // A proxy may serve several clusters under one origin.
const pageOf = (url) => url.replace(/[?#].*/, "");

let token = takeToken();
let destination = ""; // The page to which this tab is navigating, if that is known.

function takeToken() {
  try {
    const handed = sessionStorage.getItem(HANDOVER) ?? "";
    sessionStorage.removeItem(HANDOVER);
    return handed;
  } catch {
    return ""; // The user has blocked the storage.
  }
}

function handOverToken() {
  const handed = token;
  const isOtherPage = PAGES.includes(destination) && destination !== pageOf(location.href);
  token = ""; // The browser may cache this page, and restore it after the user has discarded the token.
  destination = "";
  if (handed && isOtherPage) sessionStorage.setItem(HANDOVER, handed);
}

window.addEventListener("pagehide", handOverToken);
if (window.navigation) {
  // This includes Back and Forward.
  navigation.addEventListener("navigate", ({ destination: { url, sameDocument } }) => {
    if (!sameDocument) destination = pageOf(url);
  });
} else {
  document.querySelector("nav").addEventListener("click", (event) => {
    const opensElsewhere = event.ctrlKey || event.metaKey || event.shiftKey || event.altKey;
    destination = opensElsewhere ? "" : pageOf(event.target.href ?? "");
  });
}

// The header Authorization is left to a proxy that has its own login.
const requestHeaders = () => ({ "Ostraka-Browser": "1", ...(token ? { "Ostraka-Token": token } : {}) });

function showAccess({ mode = "off", user = null } = {}) {
  byId("access").hidden = mode === "off";
  byId("identity").hidden = user === null;
  byId("forget").hidden = !token;
  say(byId("mode"), mode);
  say(byId("user"), user ?? "");
}

// Asks for a token after a denial, unless it would be sent without encryption. Returns the explanation for the viewer.
function askForToken({ error, needs_token: needsToken }, what) {
  let why = `Access denied: ${error}`;
  if (needsToken) why = token ? `The token was not accepted: ${error}` : `Enter a token to see ${what}.`;
  if (needsToken) token = ""; // A valid token is kept, because its user may be allowed to see another view.

  document.title = "Ostraka";
  shownAddress = null;
  showAccess({ mode: token ? "on" : "off" });
  const wasHidden = byId("login").hidden;
  byId("login").hidden = !IS_PRIVATE;
  if (wasHidden) byId("token").focus();
  return IS_PRIVATE || !needsToken ? why : NOT_PRIVATE;
}

// Calls `listener` whenever the user has entered or discarded a token, or has returned to a cached page.
function onToken(listener) {
  const use = (text) => {
    token = text.trim();
    byId("token").value = "";
    listener();
  };

  byId("login").addEventListener("submit", (event) => {
    event.preventDefault();
    use(byId("token").value);
  });
  byId("forget").addEventListener("click", () => use(""));
  window.addEventListener("pageshow", (event) => event.persisted && use(takeToken()));
}
