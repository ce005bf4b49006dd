"""Entry point of the ``rollbook-webhook`` command."""

from typing import Final

from rollbook import __version__
from rollbook_common.settings.declarations import OptionGroup, settings_command
from rollbook_operator.program import check_kubeconfig, run_program
from rollbook_operator.webhook.app import WebhookApp
from rollbook_operator.webhook.settings import WebhookSettings

OPTION_GROUPS: Final = (
    OptionGroup(
        "Injected sidecar",
        common="--sidecar-image --sidecar-registry --sidecar-resources",
        advanced="--sidecar-* --ca-config-map --kubernetes-namespaces --audience --configs "
        "--nacos-namespace-aliases --replaced-nacos-servers --keep-dubbo-addresses",
    ),
    OptionGroup(
        "Admission webhook",
        common="--https-port --certificate --kubeconfig",
        advanced="--secret-name --service-name --pod-namespace --configuration-name",
    ),
    OptionGroup("Monitoring and logging", common="--health-port --log-level --log-format"),
)


@settings_command(
    "rollbook-webhook",
    WebhookSettings,
    summary="Run the admission webhook that injects the sidecar into annotated pods.",
    version=__version__,
    groups=OPTION_GROUPS,
    check_files=check_kubeconfig,
)
def main(settings: WebhookSettings) -> None:
    run_program("rollbook-webhook", settings, lambda kube: WebhookApp(settings, kube).run_until_stopped())


if __name__ == "__main__":
    main()
