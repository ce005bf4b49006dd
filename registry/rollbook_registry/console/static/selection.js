// Enables the buttons that select all or none of a form's checkboxes.

for (const button of document.querySelectorAll("[data-select]")) {
  button.parentElement.hidden = false;
  button.addEventListener("click", () => {
    for (const field of button.form.elements) {
      if (field.type === "checkbox" && !field.disabled) field.checked = button.dataset.select === "all";
    }
    button.form.dispatchEvent(new Event("change", { bubbles: true }));
  });
}
