"""Defines the root ``rollbook`` command, its global options and its list of subcommands."""

from pathlib import Path

import click

from rollbook import __version__
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE
from rollbook_cli.admin.cluster import show_cluster
from rollbook_cli.admin.login import context_commands, log_in, log_out, show_identity
from rollbook_cli.admin.namespaces import namespace_commands
from rollbook_cli.admin.roles import role_commands
from rollbook_cli.admin.users import user_commands
from rollbook_cli.completion import NAMESPACE_NAME, complete_context_name, print_completion
from rollbook_cli.configs.clients import list_config_clients
from rollbook_cli.configs.delete import delete_config
from rollbook_cli.configs.describe import describe_configs
from rollbook_cli.configs.detach import detach_configs
from rollbook_cli.configs.diff import diff_config
from rollbook_cli.configs.edit import edit_config
from rollbook_cli.configs.get_and_list import get_config, list_configs
from rollbook_cli.configs.gray import gray_commands
from rollbook_cli.configs.history_and_rollback import list_config_history, roll_back_config
from rollbook_cli.configs.import_export import export_configs, import_configs
from rollbook_cli.configs.key_commands import promote_keys, set_key
from rollbook_cli.configs.proposals import proposal_commands, propose_config
from rollbook_cli.configs.put import put_config
from rollbook_cli.configs.replace import replace_in_configs
from rollbook_cli.configs.rollout import roll_out_config
from rollbook_cli.configs.search import search_configs
from rollbook_cli.configs.watch import watch_config
from rollbook_cli.dev.command import run_dev
from rollbook_cli.diagnose.diff_and_drift import compare_with_kubernetes, list_drift
from rollbook_cli.diagnose.doctor.command import run_doctor
from rollbook_cli.diagnose.top import show_top
from rollbook_cli.diagnose.version import show_version
from rollbook_cli.manifests.apply import apply_manifests
from rollbook_cli.manifests.config_map_wait import wait_for_config_maps
from rollbook_cli.manifests.delete import delete_manifests
from rollbook_cli.manifests.export import export_manifests
from rollbook_cli.migration.command import migration_commands
from rollbook_cli.services.describe import describe_services, dismiss_outage
from rollbook_cli.services.explain_and_events import explain_instances, list_events
from rollbook_cli.services.get import list_instances
from rollbook_cli.services.overrides import disable_instance, enable_instance, override_commands
from rollbook_cli.services.register_and_deregister import deregister_instance, register_instances
from rollbook_cli.services.settings import settings_commands
from rollbook_cli.services.split import split_traffic
from rollbook_cli.services.timeline import show_timeline
from rollbook_cli.services.wait import wait_for_instances
from rollbook_cli.services.watch import watch_instances
from rollbook_cli.subcommand_base import GroupWithGlobalOptions


@click.group(
    "config",
    cls=GroupWithGlobalOptions,
    sections={
        "Basic commands": [list_configs, get_config, put_config, edit_config, set_key, delete_config],
        "Inspection commands": [
            describe_configs,
            search_configs,
            diff_config,
            list_config_history,
            list_config_clients,
            watch_config,
        ],
        "Release commands": [
            roll_back_config,
            promote_keys,
            replace_in_configs,
            roll_out_config,
            gray_commands,
            propose_config,
            proposal_commands,
            wait_for_config_maps,
        ],
        "Import and export commands": [import_configs, export_configs, detach_configs],
    },
)
def config_commands() -> None:
    """Manage configurations.

    Most subcommands require a registry. A sidecar can only return the content of a single configuration.
    """


@click.group(
    cls=GroupWithGlobalOptions,
    sections={
        "Basic commands": [list_instances, describe_services, watch_instances, wait_for_instances, run_dev],
        "Service and traffic commands": [
            register_instances,
            deregister_instance,
            disable_instance,
            enable_instance,
            override_commands,
            split_traffic,
            settings_commands,
        ],
        "Configuration and manifest commands": [
            config_commands,
            apply_manifests,
            compare_with_kubernetes,
            delete_manifests,
            export_manifests,
        ],
        "Troubleshooting commands": [
            run_doctor,
            explain_instances,
            show_timeline,
            list_events,
            show_top,
            list_drift,
            dismiss_outage,
        ],
        "Administration commands": [
            namespace_commands,
            user_commands,
            role_commands,
            show_cluster,
            migration_commands,
        ],
        "Login and setup commands": [
            log_in,
            log_out,
            show_identity,
            context_commands,
            print_completion,
            show_version,
        ],
    },
)
@click.version_option(__version__)
@click.option(
    "--at",
    envvar="ROLLBOOK_AT",
    show_envvar=True,
    metavar="ADDRESS",
    help="Address of the registry or sidecar to connect to, as HOST, HOST:PORT or a URL. The default port is "
    "8848; sidecars listen on port 8849. For TLS, use https://HOST:8848. Defaults to the current context. "
    "Without one, defaults to the registry that the local sidecar uses, or else to the local registry.",
)
@click.option(
    "--context",
    "context_name",
    envvar="ROLLBOOK_CONTEXT",
    show_envvar=True,
    metavar="NAME",
    shell_complete=complete_context_name,
    help="Context to use instead of the current one. `rollbook login` creates contexts.",
)
@click.option(
    "--namespace",
    "-n",
    default=DEFAULT_NAMESPACE,
    show_default=True,
    type=NAMESPACE_NAME,
    help="Rollbook namespace of the services or configurations, as an ID or as title:TITLE.",
)
@click.option(
    "--group",
    help=f"Service or configuration group. Defaults to {DEFAULT_GROUP}; list commands show all groups.",
    metavar="GROUP",
)
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    envvar="ROLLBOOK_TOKEN_FILE",
    show_envvar=True,
    help="File that contains a service account token or a user's credentials as NAME:PASSWORD. Required if "
    "the registry enforces authentication and you have not logged in.",
)
@click.option(
    "--registry-ca",
    default="",
    envvar="ROLLBOOK_REGISTRY_CA",
    show_envvar=True,
    help="CA bundle for verifying the registry's TLS certificate, as a file path or as PEM content. Defaults "
    "to the system trust store.",
)
def main(**_: object) -> None:
    """Inspect and manage Rollbook services, instances and configurations.

    Run `rollbook COMMAND --help` for more information about a command.
    """
