"""The settings of a rollout, as flags of the CLI and as annotations of a ConfigMap."""

import hashlib
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from rollbook.model.config_responses import ADDRESS_EVIDENCE, HEALTH_EVIDENCE

PUBLISH_LABEL: Final = "rollbook.io/publish"
CONFIG_TYPE: Final = "rollbook.io/config-type"
CONFIG_TAGS: Final = "rollbook.io/config-tags"
ROLLOUT_STEPS: Final = "rollbook.io/rollout-steps"
SOURCE_PREFIX: Final = "configmap "
"""Prefix of the ``source`` field that marks a configuration as published from a ConfigMap."""

DEFAULT_PAUSE: Final = 60.0
MAX_PAUSE: Final = 86400.0
DEFAULT_TIMEOUT: Final = 60.0

ACCEPTED_STEPS: Final = "increasing percentages above 0 that end with 100%, such as 5%,25%,100%"
_STEP: Final = re.compile(r"\s*([0-9]{1,3}(?:\.[0-9]{1,3})?)%?\s*")
_ALL: Final = 100

REQUIRABLE_EVIDENCE: Final = (HEALTH_EVIDENCE, ADDRESS_EVIDENCE)


class RolloutOptions(NamedTuple):
    """How a rollout runs.

    Attributes:
        pause: The number of seconds that each client must stay healthy in each step.
        timeout: The maximum number of seconds that a step waits for a client to apply content or reconnect.
        evidence: The weakest evidence that is accepted for a client, or an empty string to accept any kind.
        force: Whether to accept a syntax error, or a step that is much larger than requested.
        new_pods: Whether the pods that start during the rollout receive the content.
        is_unattended: Whether to wait for clients that may return, and to promote unused content.
    """

    steps: tuple[float, ...] = ()
    pause: float = DEFAULT_PAUSE
    timeout: float = DEFAULT_TIMEOUT
    evidence: str = ""
    force: bool = False
    new_pods: bool = False
    is_unattended: bool = False


def parse_steps(text: str) -> tuple[float, ...]:
    """Return the percentages in a comma-separated list, or raise ``ValueError``."""
    steps = [float(found[1]) if (found := _STEP.fullmatch(step)) else 0 for step in text.split(",")]
    if steps != sorted(set(steps)) or not steps[0] or steps[-1] != _ALL:
        raise ValueError(ACCEPTED_STEPS)
    return tuple(steps)


def compute_revision(data: Mapping[str, str], annotations: Mapping[str, str]) -> str:
    """Identify a change to a ConfigMap. The annotations of other tools, such as Argo CD, do not count."""
    own = [(name, value) for name, value in annotations.items() if name.startswith("rollbook.io/")]
    digest = hashlib.sha256()
    for item in (*sorted(own), *sorted(data.items())):
        for text in item:
            digest.update(hashlib.sha256(text.encode(errors="replace")).digest())
    return digest.hexdigest()[:32]
