"""Implements ``rollbook split``, which divides a service's traffic by percentage."""

import contextlib
from collections.abc import Sequence
from typing import Any

import click
import msgspec

from rollbook.balance import eligible
from rollbook.model import ServiceList
from rollbook.model.balancing_settings import DEFAULT_BALANCING
from rollbook.model.records import RESOURCE_METADATA_KEY, ServiceSettings, replace_split
from rollbook.model.traffic_split import Subset, SubsetShare, check_split, divide_traffic, find_fallback
from rollbook.net.http_client import service_url_path
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient, suppress_refusal
from rollbook_cli.connection.conditional_writes import require_unchanged
from rollbook_cli.connection.write_target import check_write_target
from rollbook_cli.output.formats import output_option, print_result
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.services.settings import update_settings
from rollbook_cli.services.traffic_warnings import warn_of_split_callers
from rollbook_cli.subcommand_base import api_command
from rollbook_common.nacos.split_weights import is_dubbo_provider
from rollbook_common.program.tables import format_table, make_visible


@api_command("split")
@click.argument("service", type=SERVICE_NAME)
@click.argument("subsets", nargs=-1, metavar="[SELECTOR PERCENT]...")
@click.option("--clear", is_flag=True, help="Remove the split.")
@output_option
async def split_traffic(
    api: ApiClient, service: str, subsets: tuple[str, ...], output: str, *, clear: bool
) -> None:
    """Send a percentage of a service's traffic to some of its instances.

    For example, `rollbook split orders version=v2 5%` sends 5% of the requests to the instances whose
    metadata matches version=v2, and the remainder to the other instances. The arguments replace the current
    split. Without them, the command shows the current split.
    """
    if clear and subsets:
        raise click.UsageError("--clear cannot be combined with a selector")
    split, path = _parse_split(subsets), service_url_path(service)
    if split or clear:
        await check_write_target(api, service)

    def set_split(present: ServiceSettings) -> ServiceSettings:
        changed, policy = replace_split(present, split), present.metadata.get(RESOURCE_METADATA_KEY)
        if not (clear or split) or (changed == present and (clear or policy)):
            return present
        if policy:
            raise click.ClickException(
                f"the operator would undo this change; set spec.balancing.split in ServicePolicy {policy}"
            )
        return msgspec.structs.replace(changed, made_by="")

    await print_hints(api, service)
    settings = await update_settings(api, service, set_split)
    listed = await api.fetch_json(path, ServiceList)
    if listed.saved_split and settings == ServiceSettings():
        click.echo(
            "Warning: the registry has only a saved copy of this split, which may be outdated. When the "
            "operator connects, it applies the ServicePolicy again and undoes any change that you make.",
            err=True,
        )
    if clear and (listed.saved_split or not listed.settled) and settings == ServiceSettings():
        await _release_retained_split(api, path)
        listed = await api.fetch_json(path, ServiceList)
    rows = describe_split(settings, listed)
    print_result(output, rows, lambda: format_split(rows) or f"Service {service} has no traffic split")
    if rows or any(is_dubbo_provider(instance.metadata) for instance in listed.instances):
        current, shares = _find_split(settings, listed), _divide_service(settings, listed)
        await warn_of_split_callers(api, service, current, shares, is_change=clear or bool(split))


async def _release_retained_split(api: ApiClient, path: str) -> None:
    """Make callers discard a split that they still apply although the registry has lost it."""
    with suppress_refusal("not_found", "precondition_failed"):
        # The precondition protects any settings that someone has written in the meantime.
        await api.send_json("DELETE", f"{path}/settings", type(None), headers=require_unchanged(None))


def _parse_split(words: tuple[str, ...]) -> tuple[Subset, ...]:
    if len(words) % 2:
        raise click.UsageError("each selector must be followed by a percentage, as in version=v2 5%")
    pairs = zip(words[::2], words[1::2], strict=True)
    split = tuple(Subset(selector=selector, percent=_parse_percent(text)) for selector, text in pairs)
    check_split(split)
    return split


def _parse_percent(text: str) -> float:
    # The sign is required because other options take fractions, which would make 0.5 ambiguous.
    if text.endswith("%"):
        with contextlib.suppress(ValueError):
            return float(text[:-1])
    raise click.UsageError(f"invalid percentage {text!r}: must be a number followed by %, such as 5%")


def _find_split(settings: ServiceSettings, listed: ServiceList) -> Sequence[Subset]:
    saved = [Subset(selector=name, percent=percent) for name, percent in (listed.saved_split or {}).items()]
    return (settings.balancing or DEFAULT_BALANCING).split or saved


def _divide_service(settings: ServiceSettings, listed: ServiceList) -> list[SubsetShare]:
    split = _find_split(settings, listed)
    return divide_traffic(split, eligible(listed.instances, listed.protect_threshold)) if split else []


def describe_split(settings: ServiceSettings, listed: ServiceList) -> list[dict[str, Any]]:
    split, subsets = _find_split(settings, listed), _divide_service(settings, listed)
    fallback = find_fallback(split, [bool(subset.instances) for subset in subsets]) if split else None
    return [
        {
            "subset": name,
            "percent": percent,
            "expected": round(share * 100, 4),
            "eligible": len(instances),
            "fallback": n == fallback and bool(instances),
        }
        for n, (name, percent, share, instances) in enumerate(subsets)
    ]


def format_split(rows: list[dict[str, Any]]) -> str:
    if not rows:
        return ""
    table: list[tuple[str, ...]] = [("SUBSET", "CONFIGURED", "EXPECTED", "ELIGIBLE")]
    table += [(r["subset"], f"{r['percent']:g}%", f"{r['expected']:.4g}%", str(r["eligible"])) for r in rows]
    notes = [
        make_visible(f"Subset {r['subset']} has no eligible instance, so its share goes to the fallback.")
        for r in rows
        if r["percent"] and not r["eligible"] and any(other["eligible"] for other in rows)
    ]
    notes += [
        make_visible(
            f"The fallback is {r['subset']}. It receives the requests that other subsets cannot "
            "serve, and callers never eject its last instance."
        )
        for r in rows
        if r["fallback"]
    ]
    return "\n".join([format_table(table, width=0), *notes])
