"""The checks of ``rollbook doctor`` for configurations that are broken or have not reached their clients."""

from collections.abc import AsyncIterator

import click

from rollbook.model.config_responses import ROLLOUT_FAILED, ConfigPage, PodDeliveries
from rollbook.model.configs import FORMAL
from rollbook.net.http_client import make_scope_query
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.diagnose.doctor.findings import MAX_LISTED, Finding, describe_silent_replicas
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_common.api.broken_configs import BrokenConfigs
from rollbook_common.api.config_delivery import ConfigMismatches, describe_state, group_problems
from rollbook_common.program.wording import format_count


async def check_deliveries(api: ApiClient) -> AsyncIterator[Finding]:
    subject = "mounted configurations"
    try:
        report = await api.fetch_json("/config-deliveries", PodDeliveries, scoped=False)
    except RefusedError:
        return  # The route requires an administrator.
    except click.ClickException as error:
        yield Finding("warning", subject, f"could not be checked: {error.message}")
        return
    undelivered = group_problems(report)
    for key, state, count, reason in undelivered[:MAX_LISTED]:
        command = format_follow_up(t"rollbook config clients {key.data_id}", **make_scope_query(key))
        yield Finding(
            "warning",
            f"configuration {key}",
            f"{describe_state(state, '')} in {format_count(count, 'client')}{reason and ': '}{reason}",
            f"Run `{command}` to list them.",
        )
    if (more := len(undelivered) - MAX_LISTED) > 0:
        yield Finding("warning", subject, f"{more} more not applied")
    if report.silent_replicas:
        yield describe_silent_replicas(subject, report.silent_replicas)
    elif report.delivered and not undelivered:
        yield Finding("ok", subject, f"up to date in {format_count(len(report.delivered), 'pod')}")


async def check_mismatches(api: ApiClient) -> AsyncIterator[Finding]:
    subject = "watched configurations"
    try:
        report = await api.fetch_json("/config-mismatches", ConfigMismatches, scoped=False)
    except click.ClickException as error:
        if not _is_expected(error):
            yield Finding("warning", subject, f"could not be checked: {error.message}")
        return
    for found in report.mismatches[:MAX_LISTED]:
        namespace, group, data_id = found.missing.split("/", 2)
        command = format_follow_up(t"rollbook config clients {data_id}", namespace=namespace, group=group)
        yield Finding(
            "warning",
            f"configuration {found.missing}",
            f"clients are watching it, but it does not exist; {found.unwatched} exists and is unwatched",
            "If the clients need that content, correct their namespace and group, or publish it where "
            f"they expect it. Run `{command}` to list them.",
        )
    if (more := len(report.mismatches) - MAX_LISTED) > 0:
        yield Finding("warning", subject, f"{more} more may be in the wrong namespace or group")
    if report.silent_replicas:
        yield Finding("warning", subject, report.describe_gap())


async def check_broken_configs(api: ApiClient) -> AsyncIterator[Finding]:
    subject = "configuration syntax"
    try:
        report = await api.fetch_json("/config-errors", BrokenConfigs, scoped=False)
    except click.ClickException as error:
        if not _is_expected(error):
            yield Finding("warning", subject, f"could not be checked: {error.message}")
        return
    for config in report.configs[:MAX_LISTED]:
        version, advice = f"version {config.version}", "Publish corrected content."
        if config.gray != FORMAL:
            version, advice = f"gray release {config.gray}", "Correct or stop the gray release."
        elif config.source:
            advice = f"Correct the content in {config.source}."
        elif config.last_valid_version:
            command = format_follow_up(
                t"rollbook config rollback {config.data_id} {config.last_valid_version}",
                **make_scope_query(config.key),
            )
            advice = f"Publish corrected content, or run `{command}`."
        yield Finding(
            "warning", f"configuration {config.key}", f"{version} does not parse: {config.error}", advice
        )
    if (more := len(report.configs) - MAX_LISTED) > 0:
        yield Finding("warning", subject, f"{more} more cannot be parsed")


def _is_expected(error: click.ClickException) -> bool:
    """Return whether the user lacks permission or configurations are disabled."""
    expected = {"unauthenticated", "forbidden", "not_supported"}
    return isinstance(error, RefusedError) and error.code in expected


async def check_rollouts(api: ApiClient) -> AsyncIterator[Finding]:
    try:
        page = await api.fetch_json("/config-rollouts", ConfigPage, scoped=False)
    except click.ClickException as error:
        # Configurations can be disabled.
        if not (isinstance(error, RefusedError) and error.code == "not_supported"):
            yield Finding("warning", "rollouts", f"could not be checked: {error.message}")
        return
    statuses = {config.source: config.rollout for config in page.configs if config.rollout is not None}
    for source, status in statuses.items():
        if status.state == ROLLOUT_FAILED:
            rollout = f"its rollout {status.describe()}"
            advice = "Correct or revert the change. `kubectl describe configmap` shows the Events."
        else:
            rollout = f"its rollout is {status.describe()}"
            advice = "If the rollout does not advance, check that the operator is running."
        yield Finding("warning", source, f"differs from the served content; {rollout}", advice)
