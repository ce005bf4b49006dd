"""Alias of `rollbook_common.program.pacing`."""

from rollbook_common.program.pacing import SLICE_SECONDS, paced, run_paced, run_slice, select_paced

__all__ = ["SLICE_SECONDS", "paced", "run_paced", "run_slice", "select_paced"]
