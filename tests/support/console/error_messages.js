// Submits a button's form as it is, and then with each of the values in each of its fields. Returns the
// messages of the responses as pairs of English and Chinese.
async (button, values) => {
  const SYNTAX_WARNING = /^line \d+, column \d+:/i;
  const form = button.form;
  const url = button.getAttribute("formaction") ?? form.getAttribute("action") ?? location.href;
  const editable = "input:not([type=hidden], [type=checkbox], [type=radio]), textarea, select";
  const fields = [...form.elements].filter((field) => field.name && field.matches(editable));
  const listValues = (field) => (field.options && values.length ? [...field.options].map(({ value }) => value) : values);
  const cases = [[null, ""], ...fields.flatMap((field) => listValues(field).map((value) => [field, value]))];

  async function submit(field, value, language) {
    const data = new FormData(form, button);
    if (field) data.set(field.name, field.type === "file" ? new File([value], "configs.zip") : value);
    // A new nonce keeps the console from treating the request as a repetition.
    if (data.has("form_token")) data.set("form_token", crypto.randomUUID() + data.get("form_token"));
    const body = form.enctype === "multipart/form-data" ? data : new URLSearchParams(data);
    const headers = { Accept: "text/html", "Accept-Language": language };
    const response = await fetch(url, { method: "POST", body, headers });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    // A colleague's values are user text, and syntax warnings come from parsers and stay in English.
    const ignored = "#store-failures, .field .note code, .note:has([data-go-to-error])";
    for (const element of page.querySelectorAll(ignored)) element.remove();
    const isErrorPage = !response.ok && !page.querySelector("main form");
    const selector = isErrorPage ? "main p" : "main :is([role=alert], .note.bad, .note.warn)";
    const texts = [...page.querySelectorAll(selector)].map((message) => message.textContent.trim());
    return texts.filter((text) => !SYNTAX_WARNING.test(text)).join("\n");
  }

  const messages = [];
  for (const [field, value] of cases) {
    const english = await submit(field, value, "en");
    if (english && !messages.some((known) => known[0] === english)) {
      messages.push([english, await submit(field, value, "zh-CN")]);
    }
  }
  return messages;
}
