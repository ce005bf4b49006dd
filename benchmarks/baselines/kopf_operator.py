"""The baseline for the operator: a kopf operator that watches the same pods with an empty handler.

Run it as ``python -m benchmarks.baselines.kopf_operator KUBECONFIG PORT``. It uses kopf's default settings,
and responds on the port while it is running.
"""

import logging
import os
import sys
from typing import Any

import kopf
import uvloop

from rollbook_operator.pods.pod_and_node_reader import MANAGED_SELECTOR


async def main(kubeconfig: str, port: str) -> None:
    os.environ["KUBECONFIG"] = kubeconfig
    registry = kopf.OperatorRegistry()
    settings = kopf.OperatorSettings()
    settings.watching.label_selectors["", "v1", "pods"] = MANAGED_SELECTOR
    settings.scanning.disabled = True
    settings.posting.enabled = False

    @kopf.on.login(registry=registry)
    def login(**details: Any) -> kopf.ConnectionInfo | None:
        return kopf.login_with_kubeconfig(**details)

    @kopf.on.event("", "v1", "pods", registry=registry)
    async def nothing(**_: Any) -> None:
        pass

    await kopf.operator(
        registry=registry,
        settings=settings,
        clusterwide=True,
        standalone=True,
        liveness_endpoint=f"http://127.0.0.1:{port}/",
    )


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)
    uvloop.run(main(*sys.argv[1:]))
