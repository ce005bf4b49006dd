"""Entry point of the ``rollbook-operator`` command."""

from typing import Final

from rollbook import __version__
from rollbook_common.files.text_encoding import check_token_file
from rollbook_common.settings.declarations import OptionGroup, settings_command
from rollbook_operator.app import OperatorApp
from rollbook_operator.program import check_kubeconfig, run_program
from rollbook_operator.settings import OperatorSettings

OPTION_GROUPS: Final = (
    OptionGroup(
        "Registry connection",
        common="--registry --registry-ca --token-file",
        advanced="--registry-http-port --local-registry --ca-* --registry-selector",
    ),
    OptionGroup(
        "Kubernetes",
        common="--kubeconfig --kubernetes-namespaces --configs",
        advanced="--reconcile-interval --max-removal-share --expect-sidecars --saved-splits-map",
    ),
    OptionGroup(
        "EndpointSlices", common="--endpoint-slices --endpoint-slices-namespaces --endpoint-slices-networks"
    ),
    OptionGroup("Leader election", advanced="--pod-namespace --lease-*"),
    OptionGroup("Monitoring and logging", common="--health-port --log-level --log-format"),
)


def _check_files(settings: OperatorSettings) -> None:
    check_kubeconfig(settings)
    check_token_file(settings.token_file)


@settings_command(
    "rollbook-operator",
    OperatorSettings,
    summary="Keep the registry in sync with Kubernetes pods, custom resources, and ConfigMaps.",
    version=__version__,
    groups=OPTION_GROUPS,
    check_files=_check_files,
)
def main(settings: OperatorSettings) -> None:
    run_program("rollbook-operator", settings, lambda kube: OperatorApp(settings, kube).run_until_stopped())


if __name__ == "__main__":
    main()
