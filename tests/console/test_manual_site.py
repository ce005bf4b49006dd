"""Opens the built manual from disk, without a network, and searches it as a new reader would."""

import re
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
import yaml
from playwright.async_api import expect
from tests.support.programs.doc_examples import ROOT

SITE = ROOT / "build/site"

QUESTIONS = {
    "What happens when the registry is down?": "concepts/failures",
    "How do I roll back a configuration?": "guides/configurations",
    "How do I change the administrator's password?": "guides/passwords",
    "How much memory do I need for 5,000 pods?": "guides/sizing",
    "How do I put the console behind an Ingress?": "guides/ingress",
    "Do I need MySQL?": "faq",
    "How do I back up?": "guides/backup-and-restore",
    "How do I take an instance offline?": "guides/take-offline",
    "What do I set in Spring Boot?": "guides/spring-boot",
}

KEYWORDS = {
    "beta release": "guides/configurations",
    "gray release": "guides/configurations",
    "grayscale": "guides/configurations",
    "rollback": "guides/configurations",
    "canary": "guides/canary-releases",
    "sizing": "guides/sizing",
    "capacity": "guides/sizing",
    "memory": "guides/sizing",
    "HA": "guides/high-availability",
    "backup": "guides/backup-and-restore",
    "SSO": "guides/single-sign-on",
    "RBAC": "guides/users-and-roles",
    "LDAP": "guides/single-sign-on",
    "upgrade": "guides/upgrading",
    "migration": "guides/migrate-from-nacos",
    "CLI": "guides/cli",
    "Dubbo": "guides/dubbo",
    "heartbeat": "concepts/services",
    "protection threshold": "concepts/load-balancing",
    "timeout": "guides/proxy",
    "9848": "guides/ingress",
    "rollbook config rollback": "reference/cli",
    "ProblemDetails": "reference/http-api-schemas",
}


@pytest.fixture(autouse=True)
def built_site():
    if not SITE.exists():
        pytest.skip("the manual is not built; run `make docs`")


@pytest_asyncio.fixture(loop_scope="session")
async def search(page):
    """A function that searches the manual and returns the matching sections, as ``PAGE.html#ANCHOR``."""
    await page.context.set_offline(offline=True)
    await page.goto((SITE / "index.html").as_uri())
    await page.locator(".md-search__button").click()
    box = page.get_by_role("combobox")
    links = page.locator("ol a[href^='file:']")

    async def find_sections(query):
        await box.fill("")
        await expect(links).to_have_count(0)
        await box.fill(query)
        await expect(links.first, f"nothing matches {query!r}").to_be_visible()
        urls = map(urlsplit, await links.evaluate_all("links => links.map(link => link.href)"))
        return [url._replace(query="").geturl().removeprefix(f"{SITE.as_uri()}/") for url in urls]

    return find_sections


@pytest.mark.thorough
@pytest.mark.parametrize("answers", [QUESTIONS, KEYWORDS], ids=["questions", "keywords"])
async def test_the_search_finds_the_answer_within_two_pages_while_offline(search, answers):
    missed = {}
    for query, answer in answers.items():
        pages = [*dict.fromkeys(section.partition(".html")[0] for section in await search(query))]
        if answer not in pages[:2]:
            missed[query] = pages
    assert missed == {}


@pytest.mark.thorough
async def test_every_search_term_finds_its_section_within_three_hits(search):
    script = (ROOT / "docs/assets/search-terms.js").read_text()
    terms = yaml.safe_load(re.search(r"const TERMS = (\{.*?\});", script, re.DOTALL)[1])
    missed = {}
    for section, queries in terms.items():
        for query in queries:
            if section not in (hits := (await search(query))[:3]):
                missed[query] = hits
    assert missed == {}


async def test_a_result_opens_its_section(search, page):
    await search("beta release")
    await page.keyboard.press("Enter")
    await expect(page.locator("#test-a-change-with-a-gray-release-canary")).to_be_in_viewport()


def test_every_link_in_the_built_pages_resolves():
    # The build checks only links to Markdown files and images, and it does not see generated content.
    pages = {page: page.read_text() for page in SITE.rglob("*.html") if page.name != "404.html"}
    anchors = {page: {"", *re.findall(r'\bid="(.*?)"', text)} for page, text in pages.items()}
    broken = []
    for page, text in pages.items():
        for link in {*re.findall(r'<a\b[^>]*\bhref="(?![a-z]+:)(.*?)"', text)}:
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            if not target.is_file() or anchor not in anchors.get(target, {""}):
                broken.append(f"{page.relative_to(SITE)}: {link}")
    assert broken == []


@pytest.mark.parametrize(
    ("name", "anchor"),
    [
        ("cli", "rollbook-config-rollback"),
        ("http-api", "get-services"),
        ("http-api-schemas", "problemdetails"),
        ("sdk", "rollbook.Client"),
    ],
)
def test_the_references_are_generated(name, anchor):
    text = (SITE / f"reference/{name}.html").read_text()
    assert f'id="{anchor}"' in text
    assert re.findall(r"<strong>Usage:|<autoref|:(?:class|meth):", text) == []


def test_no_page_needs_the_network():
    # The theme downloads Mermaid when a page contains such a diagram.
    remote = re.compile(r'<(?:script|img|iframe|link)\b[^>]*\b(?:src|href)="(?:https?:)?//|class="mermaid"')
    pages = list(SITE.rglob("*.html"))
    assert SITE / "index.html" in pages
    assert [page for page in pages if remote.search(page.read_text())] == []
