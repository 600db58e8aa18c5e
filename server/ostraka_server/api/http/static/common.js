// The helpers and the token that the status page and the data browser share.
"use strict";

const EVERY_MS = 2000;
const TIMEOUT_MS = 5000;
const IS_PRIVATE = location.protocol === "https:" || /^(localhost|127(\.\d+){3}|\[::1\])$/.test(location.hostname);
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

// The token is never put into a URL or a cookie. It is in the tab's storage only on the way from one of the two pages to the other.
const PAGES = ["./", "data"].map((path) => new URL(path, location).href);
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
  navigation.addEventListener("navigate", (event) => (destination = pageOf(event.destination.url))); // This includes Back and Forward.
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
