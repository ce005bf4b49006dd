"""Describes what a rollout changes in one configuration. This module performs no I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from rollbook.model.configs import compute_md5

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model.config_responses import ConfigInfo


class StagedChange(NamedTuple):
    """The new content of a configuration. ``previous`` is empty if the old content is absent or unknown."""

    content: bytes
    previous: bytes
    is_rollback: bool
    syntax_error: str

    def __repr__(self) -> str:
        return "StagedChange()"  # the content may contain passwords

    @property
    def md5(self) -> str:
        return compute_md5(self.content)


def find_syntax_error(data_id: str, type_: str, content: bytes, previous: bytes, *, quote: bool) -> str:
    """Describe the first syntax error. The result reveals some of the content only if ``quote`` is set."""
    from rollbook_common.configs.syntax import check_syntax  # noqa: PLC0415  # most programs parse nothing

    findings = check_syntax(content.decode(), type_)
    # Content that has never been valid, such as a template, must not be blocked forever.
    if not findings or (previous and check_syntax(previous.decode(), type_)):
        return ""
    if quote:
        return f"{data_id}: {findings[0]}"
    return f"{data_id} is not valid {type_} at line {findings[0].line}, column {findings[0].column}"


def is_rollback(md5: str, history: Sequence[ConfigInfo]) -> bool:
    """Return whether publishing the content is a rollback: it was served before and was not reverted.

    After the versions A, B, and A, publishing B again is not a rollback, because B was probably harmful.
    ``history`` lists the newest version first.
    """
    path: dict[str, None] = {}
    for version in reversed(history):
        while version.md5 in path:
            path.popitem()
        if version.md5:
            path[version.md5] = None
    return md5 in path
