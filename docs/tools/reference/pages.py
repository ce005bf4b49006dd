"""Finds the generated parts of a page and fills them in."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from docs.tools.reference import chart, metrics, settings
from docs.tools.reference.markdown import ROOT

_RENDERERS: Final[Mapping[str, Callable[..., str]]] = {
    "alerts": chart.render_alerts,
    "metrics": metrics.render,
    "resource": chart.render_resource,
    "settings": settings.render,
    "values": chart.render_values,
}
_PART: Final = re.compile(r"(<!-- generated: (\w+)([^>]*) -->\n).*?(?=<!-- end -->)", re.DOTALL)

PAGES: Final = [page for page in sorted(ROOT.glob("docs/reference/*.md")) if _PART.search(page.read_text())]


def regenerate(text: str) -> str:
    return _PART.sub(lambda part: f"{part[1]}\n{_RENDERERS[part[2]](*part[3].split())}\n\n", text)
