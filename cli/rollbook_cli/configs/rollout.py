"""Implements ``rollbook config rollout``, which extends a gray release in steps and watches its clients."""

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import click

from rollbook.model.config_responses import Proposal
from rollbook_cli.configs.changed_lines import reveal_option
from rollbook_cli.configs.content import (
    STANDARD_INPUT,
    base_version_option,
    data_id_argument,
    note_option,
    read_text_argument,
)
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.configs.proposals import describe_outdated, etag_option, proposal_url_path, review_proposal
from rollbook_cli.configs.rollout_release import RolloutRelease
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import JSON, TABLE, YAML, print_result
from rollbook_cli.subcommand_base import api_command
from rollbook_common.rollouts.client_failure_rules import find_weakest
from rollbook_common.rollouts.driver import ROLLBACK, Report, RolloutDriver
from rollbook_common.rollouts.judge import RolloutError
from rollbook_common.rollouts.settings import (
    DEFAULT_PAUSE,
    DEFAULT_TIMEOUT,
    MAX_PAUSE,
    REQUIRABLE_EVIDENCE,
    RolloutOptions,
    parse_steps,
)
from rollbook_common.settings.declarations import option_type


def _parse_steps(_: click.Context, __: click.Parameter, value: str) -> tuple[float, ...]:
    try:
        return parse_steps(value)
    except ValueError as error:
        raise click.UsageError(f"invalid --steps {value!r}: must be {error}") from None


def _report(message: str) -> None:
    click.echo(message, err=True)


@contextlib.contextmanager
def _interrupt_on_termination() -> Iterator[None]:
    """Treat SIGTERM and the loss of the terminal like Ctrl-C, which cancels the current task."""
    task, loop, previous = asyncio.current_task(), asyncio.get_running_loop(), {}
    assert task is not None  # noqa: S101  # a coroutine always runs in a task
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)):
            if signal.getsignal(number) == signal.SIG_DFL:  # `nohup` asks to ignore SIGHUP.
                previous[number] = signal.signal(number, lambda *_: loop.call_soon_threadsafe(task.cancel))
    try:
        yield
    except asyncio.CancelledError:
        raise click.exceptions.Exit(exit_codes.INTERRUPTED) from None
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@api_command("rollout", writes=True)
@data_id_argument
@click.argument("file", type=click.Path(), default=STANDARD_INPUT)
@click.option(
    "--steps",
    default="5%,25%,100%",
    show_default=True,
    callback=_parse_steps,
    help="Increasing shares of the connected clients that receive the content, ending with 100%.",
)
@click.option(
    "--pause",
    default=DEFAULT_PAUSE,
    show_default="1m",
    type=option_type(float, unit="s", minimum=0, maximum=MAX_PAUSE),
    help="Time to watch the clients at each step. It is extended if a sidecar's health check needs longer.",
)
@click.option(
    "--timeout",
    default=DEFAULT_TIMEOUT,
    show_default="1m",
    type=option_type(float, unit="s", minimum=1, maximum=MAX_PAUSE),
    help="Maximum time that a step waits for clients to apply the content or reconnect, or for the registry.",
)
@click.option(
    "--require-evidence",
    type=click.Choice(REQUIRABLE_EVIDENCE),
    help="Fail if the evidence of any client's health is weaker than this level.",
)
@click.option(
    "--new-pods", is_flag=True, help="Also release the content to pods that start during the rollout."
)
@click.option(
    "--force",
    is_flag=True,
    help="Continue even if the content has a syntax error, or if a step is much larger than requested.",
)
@click.option("--proposal", is_flag=True, help="Roll out the pending proposal instead of FILE.")
@etag_option
@base_version_option
@note_option
@click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, JSON, YAML]),
    default=TABLE,
    show_default=True,
    help="Output format of the result. Progress is always written to standard error.",
)
@reveal_option
async def roll_out_config(
    api: ApiClient,
    data_id: str,
    file: str,
    *,
    steps: tuple[float, ...],
    pause: float,
    timeout: float,
    require_evidence: str | None,
    new_pods: bool,
    force: bool,
    proposal: bool,
    etag: str | None,
    base_version: int | None,
    note: str | None,
    output: str,
) -> None:
    """Publish in stages, and stop if a client fails.

    Each step extends the gray release `beta` to a share of the connected clients, waits until they have the
    content of FILE or standard input, and watches them. After the last step, the content becomes the regular
    version. A rollback to previously served content is published immediately.

    A step passes only if its clients stay connected and healthy for the whole pause. Otherwise, the command
    stops the gray release and exits with 1. `rollbook config gray stop` ends the rollout from anywhere. After
    Ctrl-C or SIGTERM, the release stays at its last step, and the same command resumes it, unless that
    would undo a version that someone has published in the meantime.
    """
    if proposal:
        if file != STANDARD_INPUT:
            raise click.UsageError("FILE cannot be combined with --proposal")
        if base_version is not None:
            raise click.UsageError("--base-version cannot be combined with --proposal; propose again instead")
        etag = await review_proposal(api, data_id, etag, "Roll out")
        pending = await api.fetch_json(proposal_url_path(data_id), Proposal)
        # If the ETags differ, this is not the proposal that the user reviewed, so its base version is
        # irrelevant. The rollout detects that case later and fails with its own error message.
        if pending.etag == etag and pending.base_version != pending.current_version:
            raise click.ClickException(describe_outdated(pending))
        text, base_version = pending.content.encode(), pending.base_version
    elif etag is not None:
        raise click.UsageError("--etag requires --proposal")
    else:
        text = read_text_argument(file)
    options = RolloutOptions(steps, pause, timeout, require_evidence or "", force=force, new_pods=new_pods)
    release = RolloutRelease(api, data_id, text, options, etag=etag, note=note, base_version=base_version)
    with _interrupt_on_termination():
        result = await _run_and_print(release, options, output=output)
    if result["failure"]:
        raise click.exceptions.Exit(exit_codes.FAILURE)
    if result["status"] == "promoted":
        await warn_of_kept_clients(api, data_id)


async def _run_and_print(release: RolloutRelease, options: RolloutOptions, *, output: str) -> dict[str, Any]:
    data_id = release.data_id
    result: dict[str, Any] = {"data_id": data_id, "status": "failed", "version": None, "failure": None}
    steps: list[dict[str, Any]] = []
    # Hold back all output until the gray release exists, because the stop command that it suggests would have
    # no effect before then.
    held_back = [f"To stop this rollout from anywhere, run `{release.stop_command}`"]

    def report(kind: Report, message: str) -> None:
        held_back.append(f"  {message}" if kind is Report.STEP and steps else message)
        if release.beta is not None:
            _report("\n".join(held_back))
            held_back.clear()

    try:
        try:
            change = await release.prepare()
            if (
                change
                and await RolloutDriver(release, [change], options, report, time.time, steps=steps).run()
                == ROLLBACK
            ):
                _report(f"Published immediately: {ROLLBACK}")
            result |= {"status": "promoted" if change else "unchanged", "version": release.version}
        except (RolloutError, click.ClickException) as caught:
            error = caught if isinstance(caught, RolloutError) else RolloutError(caught.message)
            result["failure"] = {"client": error.client, "ip": error.ip, "reason": error.reason}
            _report(f"Error: cannot roll out {data_id}: {error}")
        if await release.withdraw() and result["failure"]:
            _report("Stopped the gray release, so its clients return to the regular version")
    except asyncio.CancelledError:
        result["status"] = "interrupted"
        raise
    finally:
        if release.may_exist:
            advice = "Stop it" if result["failure"] else "Repeat the command to resume it, or stop it"
            _report(
                f"The gray release of {data_id} may still be active. {advice} with `{release.stop_command}`."
            )
        seen = [step["seen"]["evidence"] for step in steps if step["passed"]]
        kinds = [kind for counts in seen for kind, count in counts.items() if count]
        result |= {
            "evidence": find_weakest(kinds) if kinds else None,
            "gray_release_left": release.may_exist,
            "steps": steps,
        }
        summary = f"{data_id} {result['status']} (version {result['version']})" if result["version"] else ""
        print_result(output, result, lambda: summary)
    return result
