"""Decides which failed requests the operator retries, and how long it waits."""

import asyncio
import random
from http import HTTPStatus
from typing import Final

import aiohttp

from rollbook.backoff import compute_backoff
from rollbook_common.kubernetes.kubernetes_api import KubeError

FIRST_DELAY: Final = 0.2
MAX_DELAY: Final = 10.0

API_ERRORS: Final = (KubeError, aiohttp.ClientError, OSError, TimeoutError, ValueError)
"""Errors that an API server request can raise. ``ValueError`` means that the response was not valid JSON."""


def is_pod_gone(error: Exception) -> bool:
    """Return whether a patch that names a pod's UID failed because the pod was deleted or replaced."""
    if not isinstance(error, KubeError):
        return False
    if error.status == HTTPStatus.UNPROCESSABLE_ENTITY:
        return "metadata.uid" in str(error)  # admission policies deny requests with the same status
    return error.status in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}


def retry_delay(failures: int) -> float:
    """Return a backoff delay in seconds.

    The delay uses full jitter, so that requests that failed together are not retried together.
    """
    return random.uniform(0, compute_backoff(failures, FIRST_DELAY, MAX_DELAY))  # noqa: S311


async def wait_before_retry(failures: int) -> None:
    await asyncio.sleep(retry_delay(failures))
