"""Links from a service's console page to external dashboards and logs (``--dashboard-links``)."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import quote, urlsplit

from rollbook.errors import bad_value
from rollbook.model.identifiers import ServiceKey

_PLACEHOLDER: Final = re.compile(r"\{([^{}]*)\}")
_PLACEHOLDERS: Final = frozenset({"namespace", "group", "service"})


class DashboardLink(NamedTuple):
    """A named link whose URL ``template`` can contain placeholders such as ``{service}``."""

    name: str
    template: str

    def make_url(self, key: ServiceKey) -> str:
        values = {"namespace": key.namespace, "group": key.group, "service": key.name}
        return _PLACEHOLDER.sub(lambda found: quote(values[found[1]], safe=""), self.template)


def parse_dashboard_links(texts: Iterable[str], flag: str) -> list[DashboardLink]:
    """Parse links of the form ``NAME=URL``, raising ``bad_value`` if one is invalid."""
    links = []
    for text in texts:
        name, _, template = (part.strip() for part in text.partition("="))
        try:
            # Reject placeholders in the host, or a service name could point the link at another site.
            address = urlsplit(template)
            is_valid = address.scheme in {"http", "https"} and not _PLACEHOLDER.search(address.netloc)
        except ValueError:
            is_valid = False
        if (
            not name
            or not is_valid
            or not address.netloc
            or set(_PLACEHOLDER.findall(template)) - _PLACEHOLDERS
        ):
            raise bad_value(
                flag,
                text,
                "NAME=URL with an http or https URL; the only placeholders allowed are {namespace}, {group}, "
                "and {service}, and they must come after the host",
            )
        links.append(DashboardLink(name, template))
    return links
