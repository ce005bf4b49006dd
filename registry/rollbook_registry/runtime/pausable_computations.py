"""Alias of `rollbook_common.program.pausable_computations`."""

from rollbook_common.program.pausable_computations import Steps, finish_steps, sort_in_steps

__all__ = ["Steps", "finish_steps", "sort_in_steps"]
