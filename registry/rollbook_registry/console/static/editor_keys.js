// The configuration editor's keyboard commands, and its protection against losing a draft.

const text = document.getElementById("text");

const COMMENTS = { xml: ["<!--", "-->"], html: ["<!--", "-->"], json: null };
const getType = () => text.form.elements.type.value;

/** One level of indentation, as the content used it when the page was opened. */
const INDENT = ["  ", "    ", "\t"].find((unit) => new RegExp(`^${unit}[^\\s#]`, "m").test(text.value)) ?? "  ";

/** execCommand is deprecated, but it is the only way to change the text that preserves the undo history. */
const insert = (value) => document.execCommand(value ? "insertText" : "delete", false, value);

const findLineStart = (position) => (position ? text.value.lastIndexOf("\n", position - 1) + 1 : 0);

/** Replaces the lines that the selection touches, as a single step of the undo history. */
function changeLines(change) {
  const { value, selectionStart: start, selectionEnd: end } = text;
  const first = findLineStart(start);
  // A selection that ends at the start of a line does not include that line.
  const last = `${value}\n`.indexOf("\n", end > start && value[end - 1] === "\n" ? end - 1 : end);
  const before = value.slice(first, last);
  const after = change(before.split("\n")).join("\n");
  if (after === before) return;
  text.setSelectionRange(first, last);
  insert(after);
  const newEnd = Math.max(first, end + after.length - before.length);
  text.setSelectionRange(end > start ? first : newEnd, newEnd);
}

function indent() {
  if (text.selectionStart === text.selectionEnd) insert(INDENT);
  else changeLines((lines) => lines.map((line) => line && INDENT + line));
}

function outdent() {
  const level = new RegExp(`^(\t| {1,${INDENT.replace("\t", "    ").length}})`);
  changeLines((lines) => lines.map((line) => line.replace(level, "")));
}

function startLine() {
  const line = text.value.slice(findLineStart(text.selectionStart), text.selectionStart);
  let margin = line.match(/^[ \t]*/)[0];
  const isYaml = getType() === "yaml";
  // The keys of a list item line up with its first key.
  if (isYaml && /^\s*- +\S+:(\s|$)/.test(line)) margin = " ".repeat(line.match(/^\s*- +/)[0].length);
  const opensBlock = /[[{]\s*$/.test(line) || (isYaml && /:(\s+[|>][+-]?)?\s*$/.test(line));
  insert(`\n${margin}${opensBlock && !/^\s*#/.test(line) ? INDENT : ""}`);
}

function toggleComments() {
  if (COMMENTS[getType()] === null) return;
  const [open, close] = COMMENTS[getType()] ?? ["#", ""];
  const comment = new RegExp(`^(\\s*)${open} ?(.*?)${close && ` ?${close}\\s*`}$`, "s");
  changeLines((lines) => {
    const filled = lines.filter((line) => line.trim());
    if (filled.every((line) => comment.test(line))) return lines.map((line) => line.replace(comment, "$1$2"));
    const column = filled.reduce((least, line) => Math.min(least, line.search(/\S/)), Infinity);
    const wrap = (line) => `${line.slice(0, column)}${open} ${line.slice(column)}${close && ` ${close}`}`;
    return lines.map((line) => (line.trim() ? wrap(line) : line));
  });
}

function findCommand(event) {
  if (event.altKey) return null;
  if (event.ctrlKey || event.metaKey) return event.key === "/" ? toggleComments : null;
  // Pressing Escape lets the next Tab move the focus, so that keyboard users are not trapped in the editor.
  if (event.key === "Tab" && !leaves) return event.shiftKey ? outdent : indent;
  return event.key === "Enter" ? startLine : null;
}

let leaves = false;
text.addEventListener("keydown", (event) => {
  // An input method needs Enter, Tab and Escape to choose a word. Safari marks its last key only by code 229.
  if (event.isComposing || event.keyCode === 229) return;
  const command = findCommand(event);
  if (event.key !== "Shift") leaves = event.key === "Escape";
  if (!command) return;
  event.preventDefault();
  command();
  // The browser does not follow the caret after an insertion by a script, except when the field gains focus.
  if (command === startLine) (text.blur(), text.focus());
});

// --- unpublished drafts --------------------------------------------------------------------------------

const hasDraft = () => "isDraft" in text.dataset || text.value !== text.defaultValue;

// Submitting a form never asks for confirmation, so a search opens in a new tab instead of discarding a draft.
const search = document.querySelector("form.search");
search?.addEventListener("submit", () => (search.target = hasDraft() ? "_blank" : ""));

let isSubmitting = false;
text.form.addEventListener("submit", () => (isSubmitting = true));
addEventListener("beforeunload", (event) => {
  if (hasDraft() && !isSubmitting) event.preventDefault();
  isSubmitting = false;
});
