"""Renders the Helm chart, so that benchmarks use its flags and limits instead of copies of them."""

import contextlib
import dataclasses
import json
import shutil
import subprocess
from typing import Any, Final

import yaml

from benchmarks.harness.process import ROOT, Skipped
from rollbook_operator.core.quantities import parse_quantity
from rollbook_operator.webhook.core.injection import InjectedSidecarSettings, inject_sidecar
lazy from clusters.testbed import Testbed

MIB: Final = 1024 * 1024


def find_helm() -> str:
    """Return Helm from the PATH or from the test cluster's programs, or raise `Skipped`."""
    if found := shutil.which("helm"):
        return found
    with contextlib.suppress(ImportError):
        if (program := Testbed().bin_dir / "helm").exists():
            return str(program)
    raise Skipped("Helm is neither on the PATH nor among the programs of the test cluster")


def _to_mib(quantity: str) -> float:
    return float(parse_quantity(quantity) or 0) / MIB


@dataclasses.dataclass(frozen=True)
class Workload:
    """A rendered StatefulSet or Deployment. The properties describe its main container."""

    spec: dict[str, Any]

    @property
    def pod(self) -> Any:
        return self.spec["template"]["spec"]

    @property
    def args(self) -> list[str]:
        return list(self.pod["containers"][0]["args"])

    @property
    def environment(self) -> dict[str, str]:
        variables = self.pod["containers"][0].get("env", [])
        return {variable["name"]: variable["value"] for variable in variables if "value" in variable}

    @property
    def memory_mib(self) -> float:
        return _to_mib(self.pod["containers"][0]["resources"]["limits"]["memory"])

    @property
    def volume_mib(self) -> float:
        """The size of the data volume, which is either a persistent volume or an ``emptyDir``."""
        if claims := self.spec.get("volumeClaimTemplates"):
            return _to_mib(claims[0]["spec"]["resources"]["requests"]["storage"])
        (volume,) = (volume for volume in self.pod["volumes"] if volume["name"] == "data")
        return _to_mib(volume["emptyDir"]["sizeLimit"])


class Chart:
    """The chart without logins, TLS, or namespace rules, rendered with additional ``--set`` assignments.

    They need Secrets and pods that exist only in a cluster. A benchmark that uses TLS provides its own
    certificate.
    """

    def __init__(self, *assignments: str) -> None:
        command = [
            find_helm(),
            "template",
            "rollbook",
            str(ROOT / "charts" / "rollbook"),
            "--namespace=rollbook",
        ]
        common = ("registry.nacos.auth=false", "tls.generate=false")
        command.append("--set-json=kubernetesNamespaces=[]")
        command += [f"--set={assignment}" for assignment in (*common, *assignments)]
        rendered = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        self.workloads = {
            found["metadata"]["name"].removeprefix("rollbook-"): Workload(found["spec"])
            for found in yaml.safe_load_all(rendered)
            if found and found["kind"] in {"StatefulSet", "Deployment"}
        }

    def find_sidecar_memory_mib(self, annotations: dict[str, str]) -> float:
        """Return the memory limit of the sidecar that the webhook injects into a pod."""
        flags = dict(flag.split("=", 1) for flag in self.workloads["webhook"].args)
        settings = InjectedSidecarSettings(
            image=flags["--sidecar-image"],
            pull_policy=flags["--sidecar-image-pull-policy"],
            registry=flags["--sidecar-registry"],
            audience="rollbook",
            resources=json.loads(flags["--sidecar-resources"]),
        )
        pod = {
            "metadata": {"name": "app", "annotations": {"rollbook.io/inject": "true", **annotations}},
            "spec": {"containers": [{"name": "app"}]},
        }
        patch = inject_sidecar(pod, settings, "unused").patch
        ((sidecar,),) = (step["value"] for step in patch if step["path"] == "/spec/initContainers")
        return _to_mib(sidecar["resources"]["limits"]["memory"])
