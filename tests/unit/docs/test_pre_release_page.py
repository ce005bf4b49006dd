"""Tests that a reader can tell which upgrade steps apply to a pre-release build."""

from __future__ import annotations

import datetime as dt
import itertools
import re
import subprocess

import pytest
from tests.support.programs.doc_examples import ROOT

PAGE = (ROOT / "docs/guides/upgrading-pre-release.md").read_text()
COMMITS = {
    commit: dt.datetime.strptime(f"{date} +0000", "%B %d, %Y, %H:%M %z")
    for commit, date in re.findall(r"^## Builds before (\w+) \((.*)\)$", PAGE, re.MULTILINE)
}


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout


def test_every_section_separates_the_steps_before_and_after_the_upgrade():
    _introduction, _instructions, *sections = PAGE.split("\n## ")
    assert len(sections) == len(COMMITS) + 1
    for section in sections:
        assert re.findall(r"^(\w+) the upgrade:\n\n- ", section, re.MULTILINE) == ["Before", "After"]


@pytest.mark.slow
def test_the_sections_follow_the_history_from_newest_to_oldest():
    if git("rev-parse", "--is-shallow-repository").strip() != "false":
        pytest.skip("the checkout does not have the full Git history")
    for commit, date in COMMITS.items():
        assert int(git("log", "-1", "--format=%ct", commit)) // 60 == date.timestamp() // 60
    for newer, older in itertools.pairwise(COMMITS):
        assert git("log", "-1", "--oneline", f"{older}..{newer}").startswith(newer[:7])
        assert git("log", "-1", "--oneline", f"{newer}..{older}") == ""
