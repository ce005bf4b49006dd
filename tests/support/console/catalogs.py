"""Updates and compiles the console's message catalogs. Run it with ``make translations``."""

import ast
import io
import sys
from pathlib import Path

from babel.messages import Catalog
from babel.messages.extract import DEFAULT_KEYWORDS, extract_from_dir
from babel.messages.mofile import write_mo
from babel.messages.pofile import read_po, write_po

from rollbook_registry.console.text.translation import LOCALE_DIRECTORY

CATALOGS = sorted(LOCALE_DIRECTORY.glob("*/LC_MESSAGES/console.po"))
ROOT = Path(__file__).parents[3]
PACKAGES = ("sdk/rollbook", "common/rollbook_common", "registry/rollbook_registry")


def find_phrases(source: str) -> list[str]:
    """Return the literal templates of phrases and marked constants. Unlike Babel, this finds nested calls."""
    return [
        node.args[0].value
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and getattr(node.func, "id", "") in {"Phrase", "gettext_noop"}
        and isinstance(node.args[0], ast.Constant)
    ]


def extract_messages() -> Catalog:
    messages = Catalog()
    for path, _, message, _, _ in extract_from_dir(
        LOCALE_DIRECTORY.parent,
        [("**.py", "python"), ("**.html", "jinja2.ext:babel_extract")],
        {"**.html": {"silent": "false", "newstyle_gettext": "true"}},
        DEFAULT_KEYWORDS | {"ngettext_noop": (1, 2)},
    ):
        messages.add(message, locations=[(path, None)])
    for path in sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        if "rollbook.phrases" in (source := path.read_text()):
            for message in find_phrases(source):
                messages.add(message, locations=[(path.relative_to(ROOT).as_posix(), None)])
    return messages


def read_catalog(path) -> Catalog:
    return read_po(io.BytesIO(path.read_bytes()), abort_invalid=True)


def compile_catalog(catalog: Catalog) -> bytes:
    write_mo(output := io.BytesIO(), catalog)
    return output.getvalue()


def find_untranslated(catalog: Catalog) -> list:
    return [
        m.id for m in catalog if m.id and (m.fuzzy or not all(m.string if m.pluralizable else [m.string]))
    ]


def main() -> str | None:
    messages, missing = extract_messages(), []
    for path in CATALOGS:
        catalog = read_catalog(path)
        catalog.update(messages, no_fuzzy_matching=True, update_creation_date=False)
        with path.open("wb") as file:
            write_po(file, catalog, width=110, ignore_obsolete=True, include_lineno=False)
        path.with_suffix(".mo").write_bytes(compile_catalog(read_catalog(path)))
        missing += [f"{path}: no translation for {message!r}" for message in find_untranslated(catalog)]
    return "\n".join(missing) or None


if __name__ == "__main__":
    sys.exit(main())
