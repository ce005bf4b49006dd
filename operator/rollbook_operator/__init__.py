"""The Kubernetes operator and the sidecar injection webhook.

The operator keeps the registry in sync with the Kubernetes API. Start reading at ``handlers``, where kopf
delivers the events for pods and custom resources. The ``pods`` package registers and deregisters pods,
``custom_resources`` handles Rollbook's custom resources, and ``configs`` publishes ConfigMaps as
configurations. Each of them reacts to watch events and also reconciles periodically, because a watch can miss
changes. Only the elected leader runs kopf and these controllers.

The ``webhook`` package runs as a separate process. It shares ``core`` with the operator, so that both
interpret a pod's annotations in the same way.
"""

from rollbook_common.program.extras import check_extra_packages

check_extra_packages("operator")
