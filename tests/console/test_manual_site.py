"""Opens the built manual from disk, without a network, and searches it as a new reader would."""

from __future__ import annotations

import re

import pytest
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


@pytest.fixture(autouse=True)
def built_site():
    if not SITE.exists():
        pytest.skip("the manual is not built; run `make docs`")


async def test_the_search_answers_common_questions_within_two_hits_while_offline(page):
    await page.context.set_offline(offline=True)
    missed = {}
    for question, answer in QUESTIONS.items():
        await page.goto((SITE / "index.html").as_uri())
        await page.get_by_role("textbox", name="Search").click()
        await page.keyboard.insert_text(question)
        await page.keyboard.press("End")  # The search starts when a key is released.
        links = page.locator(".md-search-result__item > a:first-child")
        await expect(links.nth(1)).to_be_visible(timeout=30_000)
        hits = [await links.nth(n).get_attribute("href") for n in range(2)]
        if not any(f"/{answer}.html" in hit for hit in hits):
            missed[question] = hits
    assert missed == {}


def test_no_page_needs_the_network():
    # The theme downloads Mermaid when a page contains such a diagram.
    remote = re.compile(r'<(?:script|img|iframe|link)\b[^>]*\b(?:src|href)="(?:https?:)?//|class="mermaid"')
    pages = list(SITE.rglob("*.html"))
    assert SITE / "index.html" in pages
    assert [page for page in pages if remote.search(page.read_text())] == []
