"""References to the manual and links between files resolve. ``make docs`` checks the links within it."""

import re

import pytest
import yaml
from tests.support.programs.doc_examples import PAGES, ROOT

DIRECTORIES = (
    ".ci", "benchmarks", "charts", "cli", "common", "demo", "examples", "operator", "registry", "sdk",
    "sidecar", "tests",
)  # fmt: skip
MANUAL_PATH = re.compile(r"(?<![\w/.-])(?:\.\./)*(docs/[\w/.-]*\w)")
LINK = re.compile(r"\]\(([^)\s]+)\)")


def source_files():
    yield from (path for path in ROOT.iterdir() if path.is_file())
    for directory in DIRECTORIES:
        for path in (ROOT / directory).rglob("*"):
            if path.is_file() and not {"__pycache__", "node_modules"} & {*path.parts}:
                yield path


def prose(path):
    return re.sub(r"^ *```.*?^ *```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(path):
    """Return the anchors that GitHub generates for the headings of a Markdown file."""
    headings = re.findall(r"^#+ (.*)", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.slow
def test_every_mentioned_path_in_the_manual_exists():
    mentioned = {
        (str(path.relative_to(ROOT)), target)
        for path in source_files()
        for line in path.read_text(errors="replace").splitlines()
        if "docs/" in line  # This check is much faster than the regular expression.
        for target in MANUAL_PATH.findall(line)
    }
    assert ("README.md", "docs/index.md") in mentioned
    assert sorted(f"{path}: {target}" for path, target in mentioned if not (ROOT / target).exists()) == []


@pytest.mark.parametrize("page", [page for page in PAGES if not page.startswith("docs/")])
def test_relative_links_resolve(page):
    path = ROOT / page
    broken = []
    for link in LINK.findall(prose(path)):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_navigation_lists_every_page_of_the_manual_once():
    navigation = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    listed = re.findall(r"[\w/-]+\.md", str(navigation))
    assert sorted(f"docs/{page}" for page in listed) == sorted(p for p in PAGES if p.startswith("docs/"))
