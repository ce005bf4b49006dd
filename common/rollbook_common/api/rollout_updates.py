"""The messages that list, advance, and end the staged rollouts of ConfigMaps."""

from typing import Annotated, Final, Literal

import msgspec

from rollbook.model.config_responses import ConfigPage, RolloutStatus

RolloutState = Literal["running", "failed", "promoted", "canceled"]

MAX_DETAIL_LENGTH: Final = 1000
MAX_CONFIGS_PER_UPDATE: Final = 20
"""A promotion changes six records per configuration, and they must fit into one commit."""


class RolloutPage(ConfigPage, kw_only=True):
    """The configurations that have a staged rollout.

    If the request names a Kubernetes namespace in `Rollbook-Kubernetes-Namespace`, `default_namespace` is the
    Rollbook namespace to which its ConfigMaps are published by default.
    """

    default_namespace: str = ""


class RolloutConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A configuration of the ConfigMap. A step and a promotion require its new content in `text`."""

    namespace: str
    group: str
    data_id: str
    text: str = ""

    def __repr__(self) -> str:
        return f"RolloutConfig({self.data_id})"  # the content may contain secrets


class RolloutUpdate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The next state of a rollout.

    In the state `running`, the addresses and client IDs in `targets` receive the content as the gray release
    `beta`. All other states end that release, and `promoted` also makes the content the regular version, with
    `detail` as its note.
    """

    state: RolloutState
    configs: list[RolloutConfig]
    revision: Annotated[str, msgspec.Meta(max_length=64)] = ""
    percent: Annotated[float, msgspec.Meta(ge=0, le=100)] = 0.0
    detail: Annotated[str, msgspec.Meta(max_length=MAX_DETAIL_LENGTH)] = ""
    targets: list[str] = []

    @property
    def status(self) -> RolloutStatus | None:
        """The status to store, or ``None`` if the update ends the rollout."""
        if self.state in {"promoted", "canceled"}:
            return None
        return RolloutStatus(
            state=self.state, revision=self.revision, percent=self.percent, detail=self.detail
        )
