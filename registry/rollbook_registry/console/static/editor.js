// Enhances the configuration editor with line numbers, highlighting, and links to syntax errors.

const MAX_LINES = 20000; // beyond this, rendering line numbers would make typing lag
const HIGHLIGHT_MS = 300;

const text = document.getElementById("text");
const numbers = document.createElement("pre");
numbers.className = "line-numbers";
numbers.setAttribute("aria-hidden", "true"); // screen readers track the current line themselves
text.before(numbers);
text.parentElement.classList.add("numbered");

const [errorLine, errorColumn] = text.dataset.errorPosition?.split(":").map(Number) ?? [0, 0];
let shown = 0;

function showNumbers() {
  const count = text.value.split("\n").length;
  if (count === shown) return;
  shown = count;
  numbers.replaceChildren();
  if (count > MAX_LINES) return;
  const lines = Array.from({ length: count }, (_, n) => `${n + 1}\n`);
  if (errorLine && errorLine <= count) {
    const mark = document.createElement("mark");
    mark.textContent = errorLine;
    numbers.append(lines.slice(0, errorLine - 1).join(""), mark, "\n", lines.slice(errorLine).join(""));
  } else {
    numbers.append(lines.join(""));
  }
}

const scrollNumbers = () => (numbers.scrollTop = text.scrollTop);

// --- returning with the Back button --------------------------------------------------------------------
// The page is loaded again, so the history entry keeps the draft. The hidden fields are part of it, because
// they name the version that the draft is based on.

const draftFields = [...text.form.elements].filter((field) => field.matches("[name]:not(button, [name=form_token])"));

const publishedKey = `published ${location.pathname}`;

text.form.addEventListener("submit", ({ submitter }) => {
  const draft = draftFields.map((field) => [field.name, field.type === "checkbox" ? field.checked : field.value]);
  history.replaceState({ draft: Object.fromEntries(draft), savedAt: Date.now() }, "");
  // Restoring a draft that has been published would invite the user to publish it again.
  if (["publish", "propose"].includes(submitter?.value)) sessionStorage.setItem(publishedKey, Date.now());
});

const hasGoneBack = performance.getEntriesByType("navigation")[0].type === "back_forward";
if (hasGoneBack && history.state?.savedAt > Number(sessionStorage.getItem(publishedKey))) {
  for (const field of draftFields.filter(({ name }) => name in history.state.draft)) {
    const property = field.type === "checkbox" ? "checked" : "value";
    if (field[property] !== history.state.draft[field.name]) field.closest("details")?.setAttribute("open", "");
    field[property] = history.state.draft[field.name];
  }
}

// --- highlighting --------------------------------------------------------------------------------------
// The registry highlights the draft, and the result is shown behind the text area, whose own text becomes
// transparent. The text area remains the only source of the submitted content.

const backdrop = document.createElement("pre");
backdrop.className = "backdrop syntax";
backdrop.setAttribute("aria-hidden", "true");
text.before(backdrop);

let painted = [];
let timer = 0;

const splitLines = () => text.value.split(/(?<=\n)/);
const scrollBackdrop = () => backdrop.scrollTo(text.scrollLeft, text.scrollTop);

function makeLine(properties) {
  return Object.assign(document.createElement("span"), properties);
}

function paint(html) {
  painted = html.length ? splitLines() : [];
  backdrop.replaceChildren();
  for (const innerHTML of html) backdrop.append(makeLine({ innerHTML }));
  if (text.value === text.defaultValue) backdrop.children[errorLine - 1]?.classList.add("error");
  text.classList.toggle("highlighted", html.length > 0);
  scrollBackdrop();
}

/** Shows the edited lines as plain text until the registry has highlighted them. */
function paintEdit() {
  const lines = splitLines();
  if (!painted.length || lines.length > MAX_LINES) return paint([]);
  const common = Math.min(lines.length, painted.length);
  let [head, tail] = [0, 0];
  while (head < common && lines[head] === painted[head]) head++;
  while (head + tail < common && lines.at(-1 - tail) === painted.at(-1 - tail)) tail++;
  for (const line of [...backdrop.children].slice(head, painted.length - tail)) line.remove();
  const next = backdrop.children[head] ?? null;
  for (const textContent of lines.slice(head, lines.length - tail)) backdrop.insertBefore(makeLine({ textContent }), next);
  painted = lines;
  scrollBackdrop();
}

async function highlight() {
  const draft = text.value;
  if (draft.length > text.dataset.maxHighlighted || splitLines().length > MAX_LINES) return paint([]);
  const { form_token, type } = text.form.elements;
  const body = new URLSearchParams({ step: "highlight", form_token: form_token.value, type: type.value, text: draft });
  const html = await fetch(location.pathname, { method: "POST", body })
    .then((response) => response.json())
    .catch(() => []);
  if (text.value === draft) paint(Array.isArray(html) ? html : []);
}

text.addEventListener("input", () => {
  paintEdit();
  clearTimeout(timer);
  timer = setTimeout(highlight, HIGHLIGHT_MS);
});
text.addEventListener("scroll", scrollBackdrop);
text.form.elements.type.addEventListener("change", highlight);

// --- line numbers and errors ---------------------------------------------------------------------------

text.addEventListener("input", showNumbers);
text.addEventListener("scroll", scrollNumbers);

for (const link of document.querySelectorAll("[data-go-to-error]")) {
  link.addEventListener("click", (event) => {
    event.preventDefault();
    const [line, column] = link.dataset.goToError.split(":").map(Number);
    const lines = text.value.split("\n");
    // Columns count characters, whereas the selection counts UTF-16 code units.
    const head = [...(lines[line - 1] ?? "")].slice(0, column - 1).join("");
    const start = [...lines.slice(0, line - 1), head].join("\n").length;
    text.closest("details")?.setAttribute("open", "");
    text.focus();
    text.setSelectionRange(start, start);
    text.scrollTop = Math.max(0, ((line - 5) * text.scrollHeight) / lines.length);
    text.scrollIntoView({ block: "center" });
  });
}

showNumbers();
scrollNumbers();
highlight();
