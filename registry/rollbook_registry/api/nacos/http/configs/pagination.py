"""Pagination of configurations and history entries in the Nacos response format."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos.context import page_slice
from rollbook_registry.api.nacos.http.errors import illegal_parameter
from rollbook_registry.api.nacos.http.response_formats import JSON_UTF8, RequestContext

DEFAULT_PAGE_SIZE: Final = 100

EMPTY_REPLY: Final = HttpReply(200, headers=(("Content-Type", JSON_UTF8),))
"""The v1 response for an object that does not exist, and for a poll that found no changes."""


class RequestedPage(NamedTuple):
    number: int
    size: int

    @property
    def items(self) -> slice:
        return page_slice(self.number, self.size)


def read_page(request: RequestContext) -> RequestedPage:
    number = request.parameters.get_integer("pageNo", 1)
    size = request.parameters.get_integer("pageSize", DEFAULT_PAGE_SIZE)
    for name, value in (("pageNo", number), ("pageSize", size)):
        if value < 1:
            raise illegal_parameter(name, "the value should be at least 1.")
    return RequestedPage(number, size)


def make_page(total: int, page: RequestedPage, items: Iterable[Any]) -> dict[str, Any]:
    return {
        "totalCount": total,
        "pageNumber": page.number,
        "pagesAvailable": -(-total // page.size),
        "pageItems": items,
    }
