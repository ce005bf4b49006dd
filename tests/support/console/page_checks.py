"""Finds what is hard to read or to touch on an open page: low contrast, overflow, small targets."""

from __future__ import annotations

from pathlib import Path

_SCRIPT = Path(__file__).with_suffix(".js").read_text()


async def find_faults(page):
    """Return a sentence for each fault."""
    return await page.evaluate(_SCRIPT)
