// Adds live updates, local times, keyboard shortcuts, and copy buttons. Every page also works without it. When
// the registry reports a change, the page is fetched again and each [data-part] element is patched in place.

const REFRESH_MS = 10000; // keeps relative times such as "5 s ago" current
const RETRY_MS = 3000;
const ACCESS_MS = 3000;
const SLOW_MS = 2000;
const COPIED_MS = 1500;
const RETURN_SHOWN_MS = 60000;

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest?.("input, textarea, select, [contenteditable]");
  if (event.key !== "/" || typing || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  document.getElementById("search").select();
});

// The Clipboard API is available only over HTTPS and on localhost.
document.documentElement.classList.toggle("can-copy", Boolean(navigator.clipboard));
document.addEventListener("click", async (event) => {
  const button = event.target.closest?.("[data-copy]");
  if (!button) return;
  await navigator.clipboard.writeText(button.previousElementSibling.textContent);
  button.textContent = button.dataset.copied;
  setTimeout(() => (button.textContent = button.dataset.copy), COPIED_MS);
});

for (const button of document.querySelectorAll("[data-select]")) {
  button.parentElement.hidden = false;
  button.addEventListener("click", () => {
    for (const field of button.form.elements) {
      if (field.type === "checkbox" && !field.disabled) field.checked = button.dataset.select === "all";
    }
    button.form.dispatchEvent(new Event("change", { bubbles: true }));
  });
}

// The undo button states how many of the selected configurations it will delete.
const undo = document.getElementById("undo");
function labelUndoButton() {
  const count = undo.form.querySelectorAll("[data-deletes]:checked").length;
  const { none, one, many } = undo.dataset;
  undo.textContent = [none, one][count] ?? many.replace("{count}", count);
  undo.className = count ? "danger" : "primary";
}
if (undo) for (const type of ["change", "pageshow"]) window.addEventListener(type, labelUndoButton);

const switcher = document.getElementById("switcher");
document.addEventListener("click", (event) => {
  if (switcher && !switcher.contains(event.target)) switcher.open = false;
});
switcher?.addEventListener("keydown", (event) => {
  if (event.key !== "Escape") return;
  switcher.open = false;
  switcher.firstElementChild.focus();
});

// --- local times ---------------------------------------------------------------------------------------

// Swedish dates follow ISO 8601, like the UTC times that the server renders.
const dayFormat = new Intl.DateTimeFormat("sv-SE");
const clockFormat = new Intl.DateTimeFormat("en-US", {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
  timeZoneName: "short",
});

function showLocalTimes(page) {
  const today = dayFormat.format(new Date());
  for (const time of page.querySelectorAll("time[datetime]")) {
    const at = new Date(time.dateTime);
    const [day, clock] = [dayFormat.format(at), clockFormat.format(at)];
    time.title = `${day} ${clock} (${time.title})`;
    const shown = time.querySelector("[data-clock]");
    if (shown) shown.textContent = day === today ? clock : `${day} ${clock}`;
  }
}

showLocalTimes(document);

// The registry must read a typed time in the zone in which this page shows times.
for (const form of document.querySelectorAll("[data-local-times]")) {
  const now = new Date();
  form.elements.zone.value = clockFormat.resolvedOptions().timeZone;
  form.elements.offset.value = -now.getTimezoneOffset();
  form.elements.until.placeholder = `${dayFormat.format(now)} ${clockFormat.format(now).slice(0, 5)}`;
}

// --- patching the page ---------------------------------------------------------------------------------

const keyOf = (node) => (node.nodeType === Node.ELEMENT_NODE && (node.id || node.dataset.key)) || "";

const isEdited = (field) =>
  field === document.activeElement ||
  ("defaultValue" in field && field.value !== field.defaultValue) ||
  ("defaultChecked" in field && field.checked !== field.defaultChecked);

/** Patches an element to match a new one. Unchanged nodes are kept, which preserves focus and scroll position. */
function update(old, fresh) {
  if (old.matches("input, textarea, select") && isEdited(old)) return;
  for (const { name } of [...old.attributes]) {
    // Keep a <details> element open if the user has expanded it.
    if (!fresh.hasAttribute(name) && !(name === "open" && old.matches("details"))) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  updateChildren(old, fresh);
}

function updateChildren(old, fresh) {
  // Rows can share a key, such as two events with the same timestamp. Each old row is matched only once.
  const keyed = new Map();
  for (const child of old.children) {
    const key = keyOf(child);
    if (key) keyed.set(key, [...(keyed.get(key) ?? []), child]);
  }
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const key = keyOf(child);
    let match = key ? keyed.get(key)?.shift() : next;
    while (!key && match && keyOf(match)) match = match.nextSibling;
    if (!match || match.nodeName !== child.nodeName) {
      old.insertBefore(child, next);
      if (key) child.classList.add("changed");
      continue;
    }
    if (match === next) next = next.nextSibling;
    else old.insertBefore(match, next);
    if (match.nodeType === Node.ELEMENT_NODE) {
      const changes = match.matches(".state") && match.textContent !== child.textContent;
      update(match, child);
      if (changes) match.closest("[data-key]")?.classList.add("changed");
    } else if (match.data !== child.data) {
      match.data = child.data;
    }
  }
  while (next) {
    const rest = next.nextSibling;
    next.remove();
    next = rest;
  }
}

// --- connection status ---------------------------------------------------------------------------------

const messages = document.getElementById("connection").dataset; // translated by the registry
let lostAt = 0;
let hiding = 0;

function showConnection(text, isGood = false) {
  clearTimeout(hiding);
  const line = document.getElementById("connection");
  line.textContent = text;
  line.classList.toggle("good", isGood);
  line.hidden = !text;
}

function showLoss() {
  if (lostAt) return;
  lostAt = Date.now();
  showConnection(messages.lost.replace("{time}", clockFormat.format(lostAt)));
}

function showAnswer() {
  if (!lostAt) {
    if (!document.getElementById("connection").classList.contains("good")) showConnection("");
    return;
  }
  const seconds = Math.max(1, Math.round((Date.now() - lostAt) / 1000));
  const away = seconds < 120 ? `${seconds} ${messages.seconds}` : `${Math.round(seconds / 60)} ${messages.minutes}`;
  lostAt = 0;
  showConnection(messages.restored.replace("{duration}", away), true);
  hiding = setTimeout(showConnection, RETURN_SHOWN_MS, "");
}

/** Shows a slow-response warning after a delay. Clear the returned timer to cancel it. */
const expectAnswer = () =>
  setTimeout(() => lostAt || showConnection(messages.slow), SLOW_MS);

let leaving = false;
let downloading = false;
document.addEventListener("submit", (event) => {
  downloading = "download" in (event.submitter?.dataset ?? {});
  // The first search for a key has to parse the configurations, which can take seconds.
  if (event.target.matches(".search:not([target=_blank])")) showConnection(messages.searching, true);
});
window.addEventListener("pageshow", (event) => event.persisted && showConnection(""));
// The draft page contains the only copy of a rejected submission, so ask for confirmation before it closes.
const heldDraft = document.querySelector("form#draft");
let isDraftSent = false;
heldDraft?.addEventListener("submit", () => (isDraftSent = true));
window.addEventListener("beforeunload", (event) => {
  if (heldDraft && !isDraftSent) return event.preventDefault();
  if (downloading) return;
  leaving = true;
  expectAnswer();
});

// --- loss of access ------------------------------------------------------------------------------------

const access = document.getElementById("access");
let isWithdrawn = false;

// The response to a submission can show the form again, with what was typed before.
let hasDraft = access?.dataset.method === "POST" && Boolean(document.querySelector("main form[method=post]"));
document.addEventListener("input", ({ target }) => (hasDraft ||= target.form?.matches("main [method=post]")));

/** Removes what the viewer may no longer be allowed to see. A draft stays, without its diffs and commands. */
function withdraw(report) {
  isWithdrawn = true;
  disconnect();
  showConnection("");
  const texts = access.dataset;
  const hasEnded = "hadSession" in texts && !report.is_logged_in;
  const ended = report.ended ? texts.endedBecause.replace("{reason}", () => report.ended) : texts.ended;
  const note = Object.assign(document.createElement("p"), { className: "note warn", role: "alert" });
  note.append(`${hasEnded ? ended : texts.changed} ${hasDraft ? texts.kept : texts.removed} `);
  const main = document.querySelector("main");
  if (hasDraft) {
    for (const shown of main.querySelectorAll("pre:has(code), table.keys")) shown.remove();
  } else {
    const here = location.pathname + location.search;
    const href = hasEnded ? `/console/login?next=${encodeURIComponent(here)}` : here;
    note.append(Object.assign(document.createElement("a"), { href, textContent: hasEnded ? texts.logIn : texts.reload }));
    main.replaceChildren();
  }
  main.prepend(note);
  for (const stale of document.querySelectorAll("#switcher, .viewer")) stale.remove();
}

async function fetchAccess() {
  const answer = await fetch("/console/access").catch(() => null);
  return answer?.ok ? answer.json() : null;
}

// A link from another site arrives without the session cookie. Over plain HTTP, the registry cannot recognize
// such a link, so it shows the login page even to a viewer who is logged in.
const destination = document.querySelector("[data-destination]")?.dataset.destination;
if (destination) fetchAccess().then((report) => report?.is_logged_in && location.replace(destination));

async function checkAccess() {
  const report = access && !isWithdrawn && (await fetchAccess());
  if (!report) return;
  const isIntact = access.dataset.access.split(" ").every((item) => !item || report.access.includes(item));
  if (!isIntact && !isWithdrawn) withdraw(report);
}

// Polling does not occupy one of the browser's six connections, and also covers pages without live updates.
setInterval(() => document.hidden || checkAccess(), ACCESS_MS);
document.addEventListener("visibilitychange", () => document.hidden || checkAccess());

// --- fetching the page again ---------------------------------------------------------------------------

let fetching = false;
let outdated = false;

/** Fetches the page again and patches it. Calls made during a fetch are coalesced into one further refresh. */
async function refresh() {
  if (fetching) {
    outdated = true;
    return;
  }
  fetching = true;
  const late = expectAnswer();
  try {
    const namespace = encodeURIComponent(switcher?.dataset.namespace ?? "");
    const answer = await fetch(location.href, { headers: { Accept: "text/html", "Rollbook-Namespace": namespace } });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (answer.redirected || !answer.ok) await checkAccess();
    if (isWithdrawn) return clearTimeout(late);
    if (answer.redirected) return location.replace(answer.url);
    if (answer.ok) {
      // If another tab has switched the language, patching would mix two languages.
      if (page.documentElement.lang !== document.documentElement.lang) return location.reload();
      showLocalTimes(page);
      for (const part of page.querySelectorAll("[data-part]")) {
        const old = document.getElementById(part.id);
        if (old) update(old, part);
      }
      document.title = page.title;
    }
    clearTimeout(late);
    if (answer.ok) showAnswer();
    // The registry is reachable if it explains why the page is unavailable, such as after a deletion.
    else if ([403, 404].includes(answer.status)) showConnection(page.querySelector(".lead").textContent);
    else showLoss();
  } catch {
    clearTimeout(late);
    if (!leaving) showLoss();
  }
  fetching = false;
  if (outdated) {
    outdated = false;
    refresh();
  }
}

// --- changes -------------------------------------------------------------------------------------------

const address = document.querySelector("main").dataset.live;
let changes = null;
let timer = 0;

function connect() {
  changes = new EventSource(address);
  changes.addEventListener("change", refresh);
  changes.addEventListener("open", refresh);
  changes.addEventListener("error", () => {
    // The stream also ends when the viewer loses access, so let a refresh determine the cause.
    if (!leaving) refresh();
    // EventSource reconnects automatically after a network error, but gives up after an HTTP error such as
    // 503.
    if (changes?.readyState !== EventSource.CLOSED) return;
    disconnect();
    timer = setTimeout(follow, RETRY_MS);
  });
  timer = setInterval(refresh, REFRESH_MS);
}

function disconnect() {
  changes?.close();
  changes = null;
  clearTimeout(timer); // clearTimeout also cancels intervals
}

/** Connects only while the tab is visible, because browsers allow just six connections per server. */
function follow() {
  disconnect();
  if (!document.hidden && !isWithdrawn) connect();
}

if (address) {
  document.addEventListener("visibilitychange", follow);
  follow();
}
