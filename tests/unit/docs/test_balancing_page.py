"""The manual lists every load balancing strategy."""

import re
from pathlib import Path

from rollbook.balance import DEFAULT_STRATEGY, STRATEGIES
from rollbook.balance.outlier_detection import DEFAULT_OUTLIER_RULES, Rules

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/concepts/load-balancing.md").read_text()


def test_page_lists_every_strategy_with_the_default_first():
    section = PAGE.partition("## Strategies")[2].partition("## ")[0]
    documented = re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)
    assert documented == list(STRATEGIES)
    assert documented[0] == DEFAULT_STRATEGY


def test_default_ejection_rules_match_the_documented_values():
    assert Rules(failures=5, ejection=30.0, longest=300.0, share=0.5) == DEFAULT_OUTLIER_RULES
