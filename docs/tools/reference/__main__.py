from docs.tools.reference.pages import PAGES, regenerate

for page in PAGES:
    page.write_text(regenerate(page.read_text()))
