"""The service settings that control how sidecars proxy requests to the service."""

from typing import Annotated, Final

import msgspec

from rollbook.errors import bad_value
from rollbook.phrases import Phrase

MIN_PROXY_TIMEOUT: Final = 0.1
MAX_PROXY_TIMEOUT: Final = 24 * 3600.0
MAX_PROXY_ATTEMPTS: Final = 10

_Timeout = Annotated[
    float, msgspec.Meta(extra_json_schema={"minimum": MIN_PROXY_TIMEOUT, "maximum": MAX_PROXY_TIMEOUT})
]
_Attempts = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 1, "maximum": MAX_PROXY_ATTEMPTS})]


class ProxySettings(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Settings for requests through a sidecar's proxy. They take precedence over the sidecar's own settings.

    Attributes:
        timeout: the number of seconds that each attempt waits for the response to start.
        attempts: the maximum number of instances to try for each request. Set it to 1 to keep a slow
            request from running on several instances.
    """

    timeout: _Timeout | None = None
    attempts: _Attempts | None = None


DEFAULT_PROXY_SETTINGS: Final = ProxySettings()


def check_proxy_settings(settings: ProxySettings, field: str = "proxy") -> ProxySettings:
    timeout, attempts = settings.timeout, settings.attempts
    if timeout is not None and not MIN_PROXY_TIMEOUT <= timeout <= MAX_PROXY_TIMEOUT:
        raise bad_value(
            f"{field}.timeout",
            timeout,
            Phrase(
                "between %(minimum)s and %(limit)s seconds",
                minimum=f"{MIN_PROXY_TIMEOUT:g}",
                limit=f"{MAX_PROXY_TIMEOUT:g}",
            ),
        )
    if attempts is not None and not 1 <= attempts <= MAX_PROXY_ATTEMPTS:
        raise bad_value(
            f"{field}.attempts",
            attempts,
            Phrase("an integer between 1 and %(limit)s", limit=MAX_PROXY_ATTEMPTS),
        )
    return settings
