"""Implements ``rollbook config rollout``, which extends a gray release in steps and watches its clients."""

from __future__ import annotations

import asyncio
import dataclasses
import re
import time
from typing import TYPE_CHECKING, Any, Final

import click

from rollbook.model.config_responses import Proposal
from rollbook_cli.configs import rollout_release
from rollbook_cli.configs.content import STANDARD_INPUT, data_id_argument, note_option, read_text_argument
from rollbook_cli.configs.proposals import etag_option, proposal_url_path, review_proposal
from rollbook_cli.configs.rollout_judge import RolloutError, RolloutJudge, list_candidates
from rollbook_cli.configs.rollout_release import RolloutRelease
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import JSON, TABLE, YAML, print_result
from rollbook_cli.subcommand_base import api_command
from rollbook_common.configs.rollout_selection import MUCH_LARGER, count_share
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import option_type

if TYPE_CHECKING:
    from rollbook.model.config_responses import ConfigClients, ConfigInfo
    from rollbook_cli.connection.api_client import ApiClient

_STEP: Final = re.compile(r"\s*([0-9]{1,3}(?:\.[0-9]{1,3})?)%?\s*")
_ALL: Final = 100
_CLIENTS_PER_SECOND: Final = 2000
"""Slows down the polling of a long client list, to limit the load on the registry."""
_MAX_GAP: Final = 6.0
"""The most seconds that one poll can account for, so that an outage does not use up a pause."""


def _parse_steps(_: click.Context, __: click.Parameter, value: str) -> list[float]:
    steps = [float(found[1]) if (found := _STEP.fullmatch(step)) else 0 for step in value.split(",")]
    if steps != sorted(set(steps)) or not steps[0] or steps[-1] != _ALL:
        raise click.UsageError(
            f"invalid --steps {value!r}: must be increasing percentages above 0 that end with 100%, "
            "such as 5%,25%,100%"
        )
    return steps


def _report(message: str) -> None:
    click.echo(message, err=True)


@dataclasses.dataclass
class _Rollout:
    """Runs the steps, and records each one in ``steps`` as it starts."""

    release: RolloutRelease
    judge: RolloutJudge
    pause: float
    timeout: float
    steps: list[dict[str, Any]] = dataclasses.field(default_factory=list)

    async def run(self, percents: list[float]) -> None:
        if (beta := self.release.beta) is not None:
            _report(f"Resuming the gray release for {format_count(len(beta.ips), 'address', 'addresses')}")
            found, now = await self.release.fetch_clients()
            self.judge.resume(beta.ips, found, now - max(0, time.time() - beta.version.changed_at))
            # Repeat the last step that was reached, because its pause may not have ended.
            candidates, selected = list_candidates(found), set(beta.ips)
            reached = sum(client.ip in selected for client in candidates)
            done = sum(count_share(len(candidates), percent) <= reached for percent in percents)
            percents = percents[max(0, done - 1) :]
        found, now = await self._watch(0)
        for percent in percents:
            while True:
                await self._extend(found, percent, now)
                found, now = await self._watch(self.pause)
                if self.judge.verifying_clients:
                    break
                _report("The selected pods have terminated, so this step starts again")
            self.steps[-1]["passed"] = True

    async def _extend(self, found: ConfigClients, percent: float, now: float) -> None:
        ips, total = self.judge.select(found, percent, now), len(list_candidates(found))
        selected, wanted = set(ips), count_share(total, percent)
        reached = sum(client.ip in selected for client in found.clients)
        if reached > max(wanted * MUCH_LARGER, len(ips)):
            _report(
                f"Warning: step {percent:g}% reaches {reached:,} clients instead of {wanted:,}, because "
                "clients that share an address are selected together"
            )
        _report(f"Step {percent:g}%: releasing to {reached:,} of {format_count(found.total, 'client')}")
        self.steps.append({"percent": percent, "clients": reached, "ips": ips, "passed": False})
        await self.release.extend(ips)

    async def _watch(self, pause: float) -> tuple[ConfigClients, float]:
        """Poll until all has been well for ``pause`` seconds in total, and return the last client list."""
        watched, waited, was_well, is_announced, before = 0.0, 0.0, False, not pause, time.monotonic()
        while True:
            found, now = await self.release.fetch_clients()
            delay = self.judge.check(found, now)
            if found.silent_replicas:
                replicas = ", ".join(map(str, found.silent_replicas))
                delay = RolloutError(f"the clients of these replicas cannot be verified: {replicas}")
            elapsed = min(now - before, _MAX_GAP)
            if delay is not None:
                waited += elapsed
                if waited > self.timeout:
                    raise delay
            else:
                watched += elapsed if was_well else 0
                if watched >= pause or not self.judge.verifying_clients:
                    return found, now
                if not is_announced:
                    _report(f"  Delivered; watching for {pause:g}s")
                    is_announced = True
            was_well, before = delay is None, now
            await asyncio.sleep(max(rollout_release.POLL_INTERVAL, found.total / _CLIENTS_PER_SECOND))


def _check_content(regular: ConfigInfo, text: bytes, *, force: bool) -> None:
    from rollbook_common.configs.syntax import check_syntax  # noqa: PLC0415  # most commands parse nothing

    if regular.source:
        raise RolloutError(f"the configuration is managed by {regular.source}; make the change there instead")
    for finding in check_syntax(text.decode(), regular.type):
        if not force:
            raise RolloutError(f"{finding}; correct the syntax, or use --force")
        _report(f"Warning: {regular.data_id}: {finding}")


async def _roll_out(rollout: _Rollout, steps: list[float], *, force: bool) -> dict[str, Any]:
    release = rollout.release
    regular = await release.fetch_regular()
    if regular.md5 == release.md5:
        if release.etag is not None:
            raise RolloutError("the proposal does not change the content; publish or reject it instead")
        await release.fetch_matching_beta()  # An interrupted rollout may still serve other content.
        return {"status": "unchanged", "version": regular.version}
    _check_content(regular, release.text, force=force)
    await release.start_from(regular)
    await rollout.run(steps)
    return {"status": "promoted", "version": (await release.promote()).version}


@api_command("rollout")
@data_id_argument
@click.argument("file", type=click.Path(), required=False)
@click.option(
    "--steps",
    default="5%,25%,100%",
    show_default=True,
    callback=_parse_steps,
    help="Increasing shares of the connected clients that receive the content, ending with 100%.",
)
@click.option(
    "--pause",
    default=60.0,
    show_default="1m",
    type=option_type(float, unit="s", minimum=0, maximum=86400),
    help="Time to watch the clients at each step. It must be long enough for a health check to fail.",
)
@click.option(
    "--timeout",
    default=60.0,
    show_default="1m",
    type=option_type(float, unit="s", minimum=1, maximum=86400),
    help="Maximum time that a step waits for clients to apply the content or reconnect, or for the registry.",
)
@click.option("--force", is_flag=True, help="Roll out the content even if it has a syntax error.")
@click.option("--proposal", is_flag=True, help="Roll out the pending proposal instead of FILE.")
@etag_option
@note_option
@click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, JSON, YAML]),
    default=TABLE,
    show_default=True,
    help="Output format of the result. Progress is always written to standard error.",
)
async def roll_out_config(
    api: ApiClient,
    data_id: str,
    file: str | None,
    *,
    steps: list[float],
    pause: float,
    timeout: float,
    force: bool,
    proposal: bool,
    etag: str | None,
    note: str | None,
    output: str,
) -> None:
    """Publish in stages, and stop if a client fails.

    Each step extends the gray release `beta` to a share of the connected clients, waits until they have the
    content of FILE or standard input, and watches them. After the last step, the content becomes the regular
    version.

    If a write or reload fails, a client disconnects and does not return, or an instance turns unhealthy, the
    command stops the gray release and exits with 1. If you interrupt it, the release stays at its last step,
    and the same command resumes it.
    """
    if proposal:
        if file is not None:
            raise click.UsageError("FILE cannot be combined with --proposal")
        etag = await review_proposal(api, data_id, etag, "Roll out")
        text = (await api.fetch_json(proposal_url_path(data_id), Proposal)).content.encode()
    elif etag is not None:
        raise click.UsageError("--etag requires --proposal")
    else:
        text = read_text_argument(STANDARD_INPUT if file is None else file)
    release = RolloutRelease(api, data_id, text, etag=etag, note=note, timeout=timeout)
    rollout = _Rollout(release, RolloutJudge(release.md5), pause, timeout)
    result: dict[str, Any] = {"data_id": data_id, "status": "failed", "version": None, "failure": None}
    try:
        try:
            result |= await _roll_out(rollout, steps, force=force)
        except (RolloutError, click.ClickException) as caught:
            error = caught if isinstance(caught, RolloutError) else RolloutError(caught.message)
            result["failure"] = {"client": error.client, "ip": error.ip, "reason": error.reason}
            _report(f"Error: cannot roll out {data_id}: {error}")
        if await release.stop() and result["failure"]:
            _report("Stopped the gray release, so its clients return to the regular version")
    except asyncio.CancelledError:
        result["status"] = "interrupted"
        raise
    finally:
        if release.may_exist:
            _report(
                f"The gray release of {data_id} may still be active. Repeat the command to resume it, "
                "or stop it with `rollbook config gray stop`."
            )
        result |= {"gray_release_left": release.may_exist, "steps": rollout.steps}
        summary = f"{data_id} {result['status']} (version {result['version']})" if result["version"] else ""
        print_result(output, result, lambda: summary)
    if result["failure"]:
        raise click.exceptions.Exit(exit_codes.FAILURE)
