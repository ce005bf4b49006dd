// Refreshes an action's curl command as the user types. Without JavaScript, the form shows a button for this
// instead.

const TYPING_PAUSE_MS = 250;

for (const form of document.querySelectorAll("[data-command-form]")) {
  let timer;
  let latest = 0;

  const renewCommand = async () => {
    const number = ++latest;
    const values = new URLSearchParams(new FormData(form));
    for (const field of form.querySelectorAll("[type=password]")) values.delete(field.name);
    values.set("step", "preview");
    const answer = await fetch(location.href, { method: "POST", body: values, headers: { Accept: "text/html" } });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (number !== latest) return;
    // The response has no command if the session has ended, and the previous command no longer matches the form.
    document.getElementById("command").replaceChildren(...(page.getElementById("command")?.childNodes ?? []));
  };

  form.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(() => renewCommand().catch(() => {}), TYPING_PAUSE_MS);
  });
}
