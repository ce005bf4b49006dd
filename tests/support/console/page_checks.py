"""Checks a page for accessibility problems such as low contrast, overflow, and small touch targets."""

from pathlib import Path

_SCRIPT = Path(__file__).with_suffix(".js").read_text()


async def find_faults(page):
    """Return a description of each problem."""
    return await page.evaluate(_SCRIPT)
