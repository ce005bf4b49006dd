"""The reasons that the YAML check gives for a syntax error."""

import pytest
import yaml

from rollbook.parsers import yaml_events
from rollbook_common.configs.syntax import check_syntax


@pytest.mark.parametrize("loader", [yaml_events.SAFE_LOADER, yaml.SafeLoader], ids=["libyaml", "python"])
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a: hunter2\n  b: 1\n", "unexpected colon"),
        ("a: - hunter2\n", "must start on a new line"),
        ("a: 1\nhunter2\nb: 1\n", "followed by a colon"),
        ('a: "hunter2\n', "never closed"),
        ('a: "hunter2\\q"\n', "invalid escape sequence"),
        ("a: [hunter2\nb: 1\n", "closing ]"),
        ("a: {b: hunter2\n", "closing }"),
        ("a:\n    b: 1\n  c: hunter2\n", "expected a key; check the indentation"),
        ("- a\nb: hunter2\n", "expected a list item"),
        ("a: |hunter2\n", "starts with | or >"),
        ("a: @hunter2\n", "must be quoted"),
        ("a: * hunter2\n", "invalid alias or anchor"),
        ("a: !hunter2!x y\n", "invalid tag"),
    ],
)
def test_a_syntax_error_has_a_reason_that_does_not_quote_the_content(monkeypatch, loader, text, reason):
    monkeypatch.setattr(yaml_events, "SAFE_LOADER", loader)
    (finding,) = check_syntax(text, "yaml")
    assert reason in finding.message
    assert "hunter" not in finding.message
