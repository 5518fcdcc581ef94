// Relative times, keyboard shortcuts and live updates. Every page also works without this script.
"use strict";

const TICK = 1000, POLL = 5000, LOG_POLL = 500, MAX_LOG_LINES = 5000, STREAMS = 4, SLOT_WAIT = 1500;

// A bookmark or a shared link lacks the login's path key. Unlike a cookie, this storage is closed to the host's other ports.
const PATH_KEY = "blixard-path-key";
const ownKey = document.querySelector("meta[name=path-key]"), resume = document.querySelector("meta[name=resume]");
if (ownKey) localStorage.setItem(PATH_KEY, ownKey.content);
const storedKey = resume && localStorage.getItem(PATH_KEY);
if (storedKey && storedKey !== resume.dataset.tried) location.replace(resume.dataset.top + storedKey + resume.content + location.hash);

// This machine's clock may be wrong, so times count from the server's. Small differences are caused by the network.
const CLOCK_ERROR = 10000;
const apart = Date.now() - Date.parse(document.querySelector("meta[name=server-time]").content);
const ahead = Math.abs(apart) > CLOCK_ERROR ? apart : 0;
const now = () => Date.now() - ahead;

function inWords(seconds) {
  if (seconds < 1) return "0 s";
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  const units = [["d", 86400, "h", 3600], ["h", 3600, "min", 60], ["min", 60, "s", 1]];
  const [unit, size, smaller, part] = units.find(([, size]) => seconds >= size);
  const rest = Math.floor((seconds % size) / part);
  return `${Math.floor(seconds / size)} ${unit}` + (rest ? ` ${rest} ${smaller}` : "");
}

function roughly(seconds) {
  if (seconds < 5) return "just now";
  for (const [unit, size] of [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]]) {
    if (seconds >= size) return `${Math.floor(seconds / size)} ${unit} ago`;
  }
  return "";
}

// Exact times are those of this machine's zone. Without this script, they are in UTC.
const dates = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

function tellDates() {
  for (const element of document.querySelectorAll("time[data-clock]")) element.textContent = dates.format(new Date(element.dateTime));
}

function tellTimes(root = document) {
  for (const element of root.querySelectorAll("time[data-ago], time[data-since], time[data-due]")) {
    const passed = (now() - Date.parse(element.dateTime)) / 1000;
    let text = "ago" in element.dataset ? roughly(passed) : inWords(Math.max(0, passed));
    if ("due" in element.dataset) text = passed < -1 ? `in ${inWords(-passed)}` : "now";
    else if (passed < -5) text = `in ${inWords(-passed)}`;
    if (element.textContent !== text) element.textContent = text;
  }
}

// Live updates come over one stream. Browsers open six connections to a server for all tabs together, so only a few
// tabs have a stream, for which they hold a lock, and the others poll every few seconds.
const live = document.getElementById("live");
const stale = document.getElementById("stale"), unsent = document.getElementById("unsent");

function sayStale(isStale) {
  if (isStale && stale.hidden) stale.querySelector("b").textContent = new Date().toLocaleTimeString();
  stale.hidden = !isStale;
  if (!isStale) unsent.hidden = true;
}

function noteChange() {
  tellDates();
  tellTimes(live);
  countTicked();
  sayStale(false);
  document.dispatchEvent(new Event("blixard:change"));
}

// Updates leave a form alone once the user works in it, so it keeps the input and the version that it showed.
live.addEventListener("focusin", ({ target }) => {
  if (target.matches("input:not([type=checkbox]), textarea, select")) target.form?.setAttribute("hx-morph-skip", "");
});

async function poll() {
  while (live.isConnected) {
    await new Promise((resolve) => setTimeout(resolve, POLL));
    if (document.hidden) continue;
    try {
      const answer = await fetch(live.dataset.live + "&once=1", { credentials: "same-origin" });
      if (answer.status === 401) return location.reload();
      if (!answer.ok) throw new Error(answer.statusText);
      await htmx.swap({ target: live, sourceElement: live, text: await answer.text(), swap: "innerMorph" });
      noteChange();
    } catch { sayStale(true); }
  }
}

function listen() {
  live.setAttribute("hx-sse:connect", live.dataset.live);
  live.setAttribute("hx-swap", "innerMorph");
  // The lock is held until the page closes. If the first connection fails, the page polls instead.
  const failed = new Promise((resolve) => {
    const note = (event) => { if (event.target === live) resolve(); };
    live.addEventListener("htmx:response:error", note);
    live.addEventListener("htmx:error", note);
  });
  failed.then(poll);
  htmx.process(live);
  return failed;
}

async function beginLive() {
  if (!navigator.locks) return poll();
  for (let slot = 0; slot < STREAMS; slot++) {
    const isMine = await new Promise((resolve) => {
      navigator.locks.request(`blixard-stream-${slot}`, { ifAvailable: true }, (lock) => {
        resolve(Boolean(lock));
        return lock ? listen() : undefined;
      });
    });
    if (isMine) return;
  }
  poll();
}

if (live && live.dataset.live) {
  document.addEventListener("htmx:sse:after:message", noteChange);
  document.addEventListener("htmx:sse:after:connection", () => sayStale(false));
  document.addEventListener("htmx:sse:error", (event) => {
    if (event.detail.status === 401) location.reload();
    sayStale(true);
  });
  beginLive();
}

// Output of a program in a sandbox.
function atEnd(log) { return log.scrollHeight - log.scrollTop - log.clientHeight < 40; }

async function follow(log) {
  let { offset, begun } = log.dataset;
  while (log.isConnected) {
    if (!document.hidden) {
      try {
        const answer = await fetch(`${log.dataset.more}?offset=${offset}&begun=${begun}`);
        if (!answer.ok) throw new Error(answer.statusText);
        const page = await answer.json();
        const isAtEnd = atEnd(log);
        for (const piece of page.pieces) {
          const part = document.createElement("span");
          part.className = piece.stream;
          part.textContent = piece.text;
          log.append(part);
        }
        page.figures.forEach(addFigure);
        if (page.pieces.length) forgetOld(log);
        if (isAtEnd) log.scrollTop = log.scrollHeight;
        ({ offset, begun } = page);
        if (page.ended) return;
        if (page.pieces.length) continue;
      } catch { /* the next try is soon */ }
    }
    await new Promise((resolve) => setTimeout(resolve, LOG_POLL));
  }
}

// Figures of a running cell.
function addFigure(address) {
  const figures = document.getElementById("figures");
  const image = new Image();
  image.className = "figure";
  image.src = address;
  image.alt = `Image ${figures.children.length + 1}`;
  figures.append(image);
}

function forgetOld(log) {
  let lines = 0;
  for (const part of [...log.children].reverse()) {
    if (lines > MAX_LOG_LINES) {
      part.remove();
      document.getElementById("log-cut").hidden = false;
    } else lines += part.textContent.split("\n").length;
  }
}

for (const log of document.querySelectorAll("pre.output[data-more]")) {
  log.scrollTop = log.scrollHeight;
  if (!("ended" in log.dataset)) follow(log);
}

// Changes to many jobs happen in steps: the page after each step submits the next one.
for (const form of document.querySelectorAll("form[data-goes-on]")) form.submit();

// Selected rows. The list is updated while it is open, so boxes are looked up each time.
const boxes = () => [...document.querySelectorAll("input[name=id][form=selected]")];

function countTicked() {
  const tickAll = document.getElementById("tick-all");
  if (!tickAll) return;
  const all = boxes(), ticked = all.filter((box) => box.checked).length;
  tickAll.checked = ticked > 0 && ticked === all.length;
  tickAll.indeterminate = ticked > 0 && ticked < all.length;
  document.getElementById("ticked").textContent = ticked ? `${ticked} selected` : "Select all";
}

document.addEventListener("change", ({ target }) => {
  if (target.id === "tick-all") for (const box of boxes()) box.checked = target.checked;
  countTicked();
});
countTicked();

// Keys
const rows = () => [...document.querySelectorAll("tbody tr")].filter((row) => row.querySelector("a.name"));

function step(by) {
  const all = rows();
  const here = all.findIndex((row) => row.contains(document.activeElement));
  all[Math.min(Math.max(here + by, 0), all.length - 1)]?.querySelector("a.name").focus();
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input:not([type=checkbox], [type=radio]), textarea, select")) return;
  if (event.key === "/") {
    const filter = document.getElementById("filter");
    if (filter) { event.preventDefault(); filter.focus(); filter.select(); }
  } else if (event.key === "j") step(1);
  else if (event.key === "k") step(-1);
  else if (event.key === "x") event.target.closest("tr")?.querySelector("input[form=selected]")?.click();
  else if (event.key === "a") document.querySelector("#job-actions button")?.focus();
  else if (event.key === "?") document.getElementById("keys")?.togglePopover();
});

tellDates();
tellTimes();
setInterval(tellTimes, TICK);

document.addEventListener("mouseover", (event) => {
  const time = event.target.closest("time, a[data-at]");
  if (time) time.title = dates.format(new Date(time.dateTime ?? Number(time.dataset.at)));
});

for (const button of document.querySelectorAll("button[data-copy]")) {
  if (!navigator.clipboard) break;
  button.parentElement.hidden = false;
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(document.querySelector(".secret").textContent);
    button.textContent = "Copied";
  });
}

// A form that is sent while the server restarts would end in the browser's error page, and what was typed would be lost.
// A second click is dropped, because its response would replace the first, which alone shows a new secret.
const tried = new WeakSet(), SENDING = 10000;
let sentAt = -Infinity;
document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (form.method !== "post" || tried.delete(form)) return;
  event.preventDefault();
  if (performance.now() - sentAt < SENDING) return;
  sentAt = performance.now();
  const hasServer = await fetch(document.querySelector("link[rel=icon]").href, { cache: "no-store" }).then(() => true, () => false);
  unsent.hidden = hasServer;
  if (!hasServer || !form.isConnected) return void (sentAt = -Infinity);
  tried.add(form);
  form.requestSubmit(event.submitter);
});

// A form keeps the key with which it was first sent. It has none after a live update, which all viewers share, and needs
// a new one when the browser restores its page after an answer.
const keys = new Map();
let isRestored = false;

function newKey() {
  const digits = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0"));
  return `${Math.floor(now() / 1000)}.${digits.join("")}`;
}

document.addEventListener("formdata", ({ target, formData }) => {
  if (!formData.has("_key")) return;
  const form = target.getAttribute("id") ?? target; // Updates keep the ids of buttons, but may replace their elements.
  if (!keys.has(form)) keys.set(form, (!isRestored && formData.get("_key")) || newKey());
  formData.set("_key", keys.get(form));
});

addEventListener("pageshow", (event) => {
  if (!event.persisted) return;
  isRestored = true;
  sentAt = -Infinity;
  keys.clear();
});

// The browser still has what was typed into the form on the page before.
document.querySelector("a[data-back]")?.addEventListener("click", (event) => {
  event.preventDefault();
  history.back();
});

// An action reloads the page. After one by keyboard, the focus returns to where its button was.
const PRESSED = "blixard-pressed", pressed = sessionStorage.getItem(PRESSED);
sessionStorage.removeItem(PRESSED);
if (pressed && document.querySelector(".said")) {
  const place = document.getElementById(pressed) ?? document.getElementById("main");
  place.tabIndex = -1;
  place.focus({ preventScroll: true });
}
document.addEventListener("click", (event) => {
  const button = event.target.closest("form[method=post] button");
  if (button && !event.detail) sessionStorage.setItem(PRESSED, button.closest("[id]:not([popover], .one)")?.id ?? "main");
});
