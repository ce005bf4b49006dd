"""The routes of the timeline, the failing services, and the changes that may have caused a failure."""

import contextlib
import math
import time
from datetime import UTC, datetime, tzinfo
from functools import partial
from typing import Final

from aiohttp import web

from rollbook.errors import bad_value
from rollbook.phrases import Phrase
from rollbook_common.api.failures import FailureReport
from rollbook_common.api.timeline import KINDS, Suspects, Timeline
from rollbook_common.settings.parsing import parse_duration
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import make_text_parameter
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    ResponseSpec,
    RouteParameter,
    route,
)
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.incidents.timeline import TimelineFilter, TimelineReader

_TIME_FORMS: Final = "an age such as `30m`, a time such as `2027-01-31T14:00+08:00`, or a Unix timestamp"


def parse_time(name: str, text: str, zone: tzinfo = UTC) -> float:
    """Convert one of the `_TIME_FORMS` to a Unix time. A time without an offset is in ``zone``."""
    with contextlib.suppress(ValueError):
        if 1e9 <= float(text) < 1e10:  # noqa: PLR2004  # the years 2001 to 2286
            return float(text)
    with contextlib.suppress(ValueError):
        if text[-1:].isalpha():
            return time.time() - parse_duration(text)
    with contextlib.suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(text)
        return moment.replace(tzinfo=moment.tzinfo or zone).timestamp()
    raise bad_value(name, text, Phrase("an age such as 30m, or a time such as 2027-01-31T14:00+08:00"))


def _make_time_parameter(name: str, description: str, default: float) -> RouteParameter[float]:
    return RouteParameter(
        name=name,
        description=f"{description} Accepts {_TIME_FORMS}.",
        schema={"type": "string"},
        parse_value=partial(parse_time, name),
        default=default,
        example="30m",
    )


def _parse_kind(text: str) -> str:
    if text.lower() not in {"", *KINDS}:
        raise bad_value("kind", text, f"one of {', '.join(KINDS)}")
    return text.lower()


KIND: Final = RouteParameter(
    name="kind",
    description="Selects one kind of entry. An empty value selects all kinds.",
    schema={"type": "string", "enum": [*KINDS, ""]},
    parse_value=_parse_kind,
    default="",
)
SINCE: Final = _make_time_parameter("since", "The start of the period.", 0.0)
UNTIL: Final = _make_time_parameter("until", "The exclusive end of the period.", math.inf)
SERVICE_NAME: Final = make_text_parameter(
    "service", "Selects the services whose names contain this text, and the changes that have reached them."
)
AUTHOR: Final = make_text_parameter("author", "Selects the authors whose names contain this text.")
ROWS: Final = parameters.make_integer_parameter(
    "limit", 50, minimum=1, maximum=200, description="The maximum number of rows to return."
)


class TimelineApi:
    def __init__(self, reader: TimelineReader) -> None:
        self._reader = reader

    @route(
        "GET",
        "/timeline",
        ResponseSpec(200, "One page of the timeline.", type=Timeline),
        parameters=(parameters.NAMESPACE_FILTER, SERVICE_NAME, AUTHOR, KIND, SINCE, UNTIL, ROWS),
    )
    async def read_timeline(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List administrative changes, rollouts, outages, and instance events in one timeline.

        The timeline contains only what the client can read. Related entries form one row.
        """
        viewer, can_read = await request.authenticate(), await find_service_filter(request)
        namespace = values[parameters.NAMESPACE_FILTER] or ""
        wanted = TimelineFilter(
            namespace, values[SERVICE_NAME], values[AUTHOR], values[SINCE], values[UNTIL], kind=values[KIND]
        )
        return make_json_response(
            await self._reader.read_timeline(viewer, can_read, wanted, limit=values[ROWS])
        )

    @route(
        "GET",
        "/failures",
        ResponseSpec(200, "The services that are failing.", type=FailureReport),
        parameters=(parameters.NAMESPACE_FILTER,),
    )
    async def list_failures(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the services that are failing.

        A service is failing if its pods crash or do not become ready, or if it loses its healthy instances.
        """
        viewer, can_read = await request.authenticate(), await find_service_filter(request)
        namespace = values[parameters.NAMESPACE_FILTER] or ""
        report, _ = await self._reader.suspects.explain_failures(
            viewer, can_read, namespace=namespace, limit=0
        )
        return make_json_response(report)

    @route(
        "GET",
        "/services/{service}/suspects",
        ResponseSpec(200, "The changes that preceded the failure.", type=Suspects),
        parameters=parameters.SERVICE_PARAMETERS,
    )
    async def list_suspects(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the rollouts and configuration changes that may have made a service fail.

        The response also lists the service's latest changes, even if it is not failing. It contains only the
        configurations that the client can read.
        """
        viewer, can_read = await request.authenticate(), await find_service_filter(request)
        key = parameters.build_service_key(values)
        return make_json_response(await self._reader.suspects.explain_service(viewer, can_read, key))
