"""Turns the percentage in the gray release form into addresses."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from rollbook.errors import Problem, bad_value
from rollbook.model.config_responses import TERMINATING, UNHEALTHY
from rollbook.model.configs import BETA, MAX_GRAY_IPS, TAG_PREFIX
from rollbook.phrases import Phrase
from rollbook_common.api.config_delivery import DELIVERED
from rollbook_common.rollouts.selection import MUCH_LARGER, count_share, select_targets
from rollbook_registry.console.framework.forms import FormValues


class ClientShare(NamedTuple):
    """The selected addresses, which cover ``clients`` of ``total`` clients. ``wanted`` were requested."""

    ips: list[str]
    clients: int
    wanted: int
    total: int

    @property
    def is_much_larger(self) -> bool:
        return self.clients > MUCH_LARGER * self.wanted


def select_share(values: FormValues, listing: dict[str, Any], released: Iterable[str]) -> ClientShare:
    """Select from the API's list of clients. The ``released`` addresses already have the gray release."""
    text = values.get_text("percent")
    percent = values.replace(percent=text.removesuffix("%")).get_number("percent")
    if percent is None or not 0 < percent <= 100:  # noqa: PLR2004
        raise bad_value("percent", text, Phrase("a number greater than 0 and at most 100"))
    if values.get_text("to") != BETA:
        detail = Phrase("a percentage applies only if the recipients are set to a gray release by IP address")
        raise Problem("bad_value", detail, field="percent")
    if listing["silent_replicas"] or listing["total"] > len(listing["clients"]):
        detail = Phrase(
            "cannot select a percentage, because a replica did not respond or more than %(limit)s clients "
            "are watching",
            limit=MAX_GRAY_IPS,
        )
        raise Problem("conflict", detail, field="percent")
    ips = [client["ip"] for client in sorted(listing["clients"], key=_rank_candidate) if client["ip"]]
    if not ips:
        detail = Phrase("cannot select a percentage, because no clients are watching this configuration")
        raise Problem("conflict", detail, field="percent")
    selected = dict.fromkeys(select_targets([("", ip) for ip in ips], percent, released))
    return ClientShare(
        list(selected), sum(ip in selected for ip in ips), count_share(len(ips), percent), len(ips)
    )


def _rank_candidate(client: dict[str, Any]) -> tuple[bool, bool]:
    """Avoid clients that would lose a tag release, and clients that are in trouble already."""
    is_troubled = client["health"] in {UNHEALTHY, TERMINATING} or client["state"] != DELIVERED
    return client["gray"].startswith(TAG_PREFIX), is_troubled
