"""Shared setup for the benchmarks that run real pods in a cluster in which Rollbook is installed."""

import asyncio
import contextlib
import json
import os
import secrets
import shutil
from collections.abc import AsyncIterator
from typing import Any

from benchmarks.harness.process import Skipped

type Json = dict[str, Any]


async def run_kubectl(*arguments: str, stdin: str = "") -> str:
    process = await asyncio.create_subprocess_exec(
        "kubectl",
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, problem = await process.communicate(stdin.encode())
    if process.returncode:
        raise RuntimeError(f"kubectl {' '.join(arguments)}: {problem.decode().strip()}")
    return out.decode()


async def find_installed_image() -> str:
    """Return the installed Rollbook image, which suits test pods because it includes Python.

    Raises:
        Skipped: No cluster with a running Rollbook installation is available.
    """
    if not os.environ.get("KUBECONFIG"):
        raise Skipped('KUBECONFIG is not set; `make cluster`, then `eval "$(python -m clusters env)"`')
    if shutil.which("kubectl") is None:
        raise Skipped("kubectl is not installed")
    try:
        found = await run_kubectl(
            "get",
            "deployments",
            "-A",
            "-l",
            "app.kubernetes.io/name=rollbook",
            "-o",
            "json",
            "--request-timeout=5s",
        )
    except RuntimeError as error:
        raise Skipped(f"the cluster in KUBECONFIG is unreachable: {error}") from None
    deployments = json.loads(found)["items"]
    waiting = [d["metadata"]["name"] for d in deployments if not d["status"].get("availableReplicas")]
    if not deployments or waiting:
        raise Skipped(f"not available in the cluster: {', '.join(waiting) or 'Rollbook'}")
    image: str = deployments[0]["spec"]["template"]["spec"]["containers"][0]["image"]
    return image


def make_container(image: str, *command: str) -> Json:
    return {
        "name": "main",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": list(command),
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
    }


@contextlib.asynccontextmanager
async def random_namespace() -> AsyncIterator[str]:
    name = f"rollbook-bench-{secrets.token_hex(3)}"
    await run_kubectl("create", "namespace", name)
    try:
        yield name
    finally:
        await run_kubectl("delete", "namespace", name, "--wait=false")
