"""The architecture page's table of rules points to files that exist."""

from tests.support.programs.doc_examples import ROOT


def test_every_rule_names_a_file_in_its_component():
    page = (ROOT / "docs/development/architecture.md").read_text()
    section = page.partition("\n## Where to find a rule\n")[2].partition("\n## ")[0]
    _header, _separator, *rows = [line for line in section.splitlines() if line.startswith("|")]
    assert rows

    missing = []
    for row in rows:
        _rule, component, file = (cell.strip(" `") for cell in row.strip("|").split("|"))
        (package,) = (ROOT / component).glob("rollbook*/__init__.py")
        if not (package.parent / file).is_file():
            missing.append(f"{component}: {file}")
    assert missing == []
