"""The options and the output of ``rollbook migration status``."""

from pathlib import Path
from typing import Final

import click

from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.manifests.export import print_manifests
from rollbook_cli.manifests.schema import KINDS
from rollbook_cli.migration.report import UNCHECKED, Finding, Report
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import (
    JSON,
    TABLE,
    WIDE,
    YAML,
    no_headers_option,
    print_result,
    select_fields,
)
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.program.tables import format_table, make_visible
lazy from rollbook_cli.migration.comparison import NacosSettings, compare_with_nacos
lazy from rollbook_common.nacos_client import remote_settings

_SHOWN_ADDRESSES: Final = 5
_NOT_IN_MANIFESTS: Final = {UNCHECKED, "unsupported", "different"}
_PRINTED_FIELDS: Final = ("namespace", "kind", "name", "state", "addresses", "detail")


def _split_commas(_: click.Context, __: click.Parameter, values: tuple[str, ...]) -> list[str]:
    return [item.strip() for value in values for item in value.split(",") if item.strip()]


@api_command("status")
@click.option(
    "--remote",
    required=True,
    multiple=True,
    callback=_split_commas,
    metavar="ADDRESSES",
    help="Comma-separated HTTP addresses of all Nacos nodes, as HOST[:PORT] with the default port 8848, or "
    "as URLs such as https://HOST:PORT/nacos. List the nodes of a cluster, not its load balancer.",
)
@click.option(
    "--remote-credentials-file",
    type=click.Path(path_type=Path),
    help="File containing the NAME:PASSWORD of a Nacos administrator. Other users cannot list clients.",
)
@click.option(
    "--remote-ca-file",
    type=click.Path(path_type=Path),
    help="PEM file with the CA certificates used to verify Nacos at https:// addresses. Defaults to the "
    "system's trusted CAs.",
)
@click.option(
    "--remote-grpc-port",
    type=click.IntRange(0, 65535),
    default=0,
    help="gRPC port of Nacos, which is needed to read tag releases from Nacos 3. With 0, it is the HTTP "
    "port plus 1000.",
)
@click.option(
    "--remote-ai-disabled",
    is_flag=True,
    help="Confirm that Nacos 3.2 or later runs without its AI module, so that the check does not fail if the "
    "APIs for prompts, skills and agent specs are missing.",
)
@click.option(
    "--namespaces",
    multiple=True,
    callback=_split_commas,
    metavar="LOCAL=REMOTE",
    help="Comma-separated pairs of a Rollbook namespace and its ID in Nacos, as in the bridge's flag. This "
    "is not a filter: every other Nacos namespace is compared with the Rollbook namespace of the same ID.",
)
@click.option(
    "--ignore-users",
    multiple=True,
    callback=_split_commas,
    metavar="NAMES",
    help="Comma-separated Nacos users that Rollbook does not need, such as the bridge's user. The user in "
    "--remote-credentials-file does not have to exist in Rollbook.",
)
@click.option(
    "--gray-tags",
    multiple=True,
    callback=lambda context, option, values: _split_commas(context, option, values) if values else None,
    metavar="TAGS",
    help="Comma-separated tags of gray releases to look for in every listed configuration. Nacos cannot "
    "list tag releases, and only the history of Nacos 2.5 or later reveals recent ones. Earlier versions "
    "require this flag; pass an empty value if you use no tags.",
)
@click.option(
    "--manifests",
    is_flag=True,
    help="Print the missing namespaces, persistent instances, service settings, gray releases and roles as "
    "manifests for `rollbook apply`, along with overrides for the offline ephemeral instances that "
    "registered directly in Nacos. Edits of exported copies are only reported.",
)
@click.option(
    "--output",
    "-o",
    type=click.Choice([TABLE, WIDE, JSON, YAML]),
    default=TABLE,
    show_default=True,
    help="Output format. `wide` shows every address.",
)
@no_headers_option
async def show_migration_status(
    api: ApiClient,
    *,
    remote: list[str],
    remote_credentials_file: Path | None,
    remote_ca_file: Path | None,
    remote_grpc_port: int,
    remote_ai_disabled: bool,
    namespaces: list[str],
    ignore_users: list[str],
    gray_tags: list[str] | None,
    manifests: bool,
    output: str,
) -> None:
    """Check whether Nacos can be switched off.

    Lists the instances, subscribers, listeners and other clients that still use Nacos, apart from the bridge.
    Also lists the configurations, gray releases, namespaces, persistent instances, service settings, users
    and permissions that are missing or different in Rollbook. What Nacos does not reveal is listed below the
    verdict, and does not affect the exit status. The command changes nothing.

    Exits with 0 if Nacos can be switched off, 1 if it is still needed, and 2 if something could not be
    checked. The exit status is the same with --manifests.
    """
    addresses = [remote_settings.parse_remote_address(text, remote_grpc_port) for text in remote]
    settings = NacosSettings(addresses, remote_credentials_file, remote_ca_file)
    remote_settings.check_remote_settings(settings)
    mapping = remote_settings.parse_namespace_map(namespaces) if namespaces else {}
    login = remote_settings.read_credentials(remote_credentials_file)[0] if remote_credentials_file else ""
    local_names = {id_: local for local, id_ in mapping.items()}
    report = await compare_with_nacos(
        api,
        settings,
        local_names,
        ignored_users=ignore_users,
        login=login,
        gray_tags=gray_tags,
        is_ai_disabled=remote_ai_disabled,
    )
    findings, notes = sorted(report.findings), sorted(report.notes)
    if manifests:
        order = [*KINDS.values()]
        records = sorted(report.records.values(), key=lambda r: (order.index(type(r)), r.identity))
        print_manifests(records, output)
        if remaining := [each for each in findings if _needs_manual_step(each)] + notes:
            click.echo(_format_findings(remaining, output), err=True)
    else:
        result = {
            "can_switch_off": not findings,
            "complete": not report.is_incomplete,
            "namespaces": report.namespaces,
            "findings": [select_fields(each, *_PRINTED_FIELDS) for each in findings],
            "notes": [select_fields(each, *_PRINTED_FIELDS) for each in notes],
            "not_checked": report.not_checked,
        }
        print_result(output, result, lambda: _format_findings([*findings, *notes], output))
    lines = [_summarize(report), "Not checked:", *(f"  - {item}" for item in report.not_checked)]
    click.echo("\n".join(map(make_visible, lines)), err=manifests or output in {JSON, YAML})
    if findings:
        code = exit_codes.COMPARISON_FAILED if report.is_incomplete else exit_codes.DIFFERENCES_FOUND
        raise click.exceptions.Exit(code)


def _needs_manual_step(finding: Finding) -> bool:
    has_other_advice = finding.state == "missing" and finding.detail and not finding.is_in_manifests
    return finding.state in _NOT_IN_MANIFESTS or bool(has_other_advice)


def _format_findings(findings: list[Finding], output: str) -> str:
    rows = [("NAMESPACE", "KIND", "NAME", "STATE", "DETAIL")]
    for each in findings:
        shown = each.addresses if output == WIDE else each.addresses[:_SHOWN_ADDRESSES]
        hidden = len(each.addresses) - len(shown)
        addresses = ", ".join(shown) + (f" and {hidden} more" if hidden else "")
        detail = "; ".join(filter(None, (addresses, each.detail)))
        rows.append((each.namespace or "-", each.kind, each.name or "-", each.state, detail))
    # Shortening the table to the terminal's width would cut addresses and instructions.
    return format_table(rows, width=0) if findings else ""


def _summarize(report: Report) -> str:
    if report.is_incomplete:
        return 'Do not switch Nacos off: some checks failed. See the items with the state "unchecked".'
    if any(finding.state == "different" for finding in report.findings):
        return 'Nacos is still needed. For the items with the state "different", make both sides equal.'
    if report.findings:
        return "Nacos is still needed."
    advice = ' Review the items with the state "note" first.' if report.notes else ""
    return f"Nacos can be switched off. Checked namespaces: {', '.join(report.namespaces)}.{advice}"


@click.group("migration", cls=GroupWithGlobalOptions, commands=[show_migration_status])
def migration_commands() -> None:
    """Check the progress of a migration from Nacos."""
