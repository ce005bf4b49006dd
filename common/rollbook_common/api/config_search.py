"""The response to a search of configurations."""

import msgspec


class MatchingLine(msgspec.Struct, kw_only=True):
    """A line that matches, split around the match. Values that look like secrets are masked."""

    line: int
    before: str
    match: str
    after: str


class ConfigMatch(msgspec.Struct, kw_only=True):
    """A regular version or a gray release that matches. `lines` is empty if only the data ID matches."""

    namespace: str
    group: str
    data_id: str
    gray: str
    lines: list[MatchingLine]
    has_more_lines: bool


class ConfigMatches(msgspec.Struct, kw_only=True):
    """One page of results, in which matching data IDs come first.

    A page also ends after a few seconds, so it can be empty. The search is complete only when `next` is
    empty; until then, pass it as the `after` parameter. `unsearched` counts the configurations whose content
    could not be searched because a client has encrypted it. `unparsed` names the configurations that may
    define the key but have a syntax error.
    """

    matches: list[ConfigMatch] = []
    next: str = ""
    unsearched: int = 0
    unparsed: list[str] = []
