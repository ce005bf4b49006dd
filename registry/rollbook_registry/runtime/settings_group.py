"""The base class of the settings that each layer of the registry declares.

A setting's description appears in ``--help`` and in ``docs/reference/settings.md``. Readers look settings up
one at a time, so each description must make sense without its neighbors. ``formula`` gives tuning advice, and
``danger`` warns about the effects of a poor choice.
"""

from rollbook.errors import bad_value


class SettingsGroup:
    def __post_init__(self) -> None:
        """Check the constraints that involve several settings. Subclasses must call ``super()``."""

    def _check_order(self, lower: str, upper: str, *, may_be_equal: bool) -> None:
        seconds, limit = getattr(self, lower), getattr(self, upper)
        if seconds > limit or (seconds == limit and not may_be_equal):
            relation = "at most" if may_be_equal else "less than"
            accepted = f"{relation} --{upper.replace('_', '-')} ({limit:g} s)"
            raise bad_value(f"--{lower.replace('_', '-')}", f"{seconds:g} s", accepted)
