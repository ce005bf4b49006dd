"""Protects a configuration that a ConfigMap or the bridge manages from changes by other sources."""

from typing import Final

from rollbook.errors import Problem
from rollbook.model.config_responses import ROLLOUT_FAILED
from rollbook.model.configs import BETA, BRIDGE_SOURCE_PREFIX, ConfigKey
from rollbook.phrases import Phrase
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import ConfigRecord
from rollbook_registry.configs.core.write_request import Author

FORCED: Final = "an administrator"
"""A placeholder source that lets a forced deletion pass the check for managed configurations."""


def check_managing_source(current: StoredConfig | None, author: Author) -> None:
    """Raise a 403 `Problem` if the configuration is managed and the author cannot change or delete it."""
    if current is not None and current.record.source and not _can_replace(author, current.record.source):
        source = "a ConfigMap or a bridge" if author.is_write_only else current.record.source
        raise Problem(
            "forbidden",
            Phrase(
                "%(config)s is managed by %(source)s; make the change there instead",
                config=current.key.config,
                source=source,
            ),
            field="dataId",
        )


def check_rollout_update(
    config: ConfigKey,
    formal: ConfigRecord | None,
    beta: ConfigRecord | None,
    update: RolloutUpdate,
    author: Author,
) -> bool:
    """Return whether an update applies to a configuration, or raise 412 if it would be unsafe.

    A request can arrive late, after its rollout has been stopped or replaced. It must not revive the rollout.
    """
    is_own = formal is not None and formal.source == author.source
    is_missing = formal is None or formal.is_deleted
    if update.state == "canceled" or (update.state == ROLLOUT_FAILED and is_missing):
        return is_own
    if formal is None or not is_own:
        raise Problem("precondition_failed", f"{config} is not managed by {author.source}", field="dataId")
    if update.state != "promoted" and not update.targets:
        return True
    status = formal.rollout
    if (
        status is None
        or status.revision != update.revision
        or (status.state == ROLLOUT_FAILED and status.percent)
    ):
        raise Problem("precondition_failed", f"the rollout of {config} has ended", field="dataId")
    has_beta = beta is not None and not beta.is_deleted
    has_own_beta = beta is not None and beta.source == author.source
    if status.percent and not has_own_beta:
        raise Problem("precondition_failed", "someone stopped the gray release", field="gray")
    if update.targets and has_beta and not has_own_beta:
        command = format_command(
            t"rollbook config gray stop {config.data_id} {BETA}",
            namespace=config.namespace,
            group=config.group,
        )
        raise Problem(
            "precondition_failed",
            f"{config} already has a gray release named beta; stop it with `{command}`",
            field="gray",
        )
    return True


def _can_replace(author: Author, source: str) -> bool:
    if source.startswith(BRIDGE_SOURCE_PREFIX):
        return author.detaches_copy or author.source in {source, FORCED}
    # The operator resolves conflicts between ConfigMaps itself.
    return bool(author.source) and not author.source.startswith(BRIDGE_SOURCE_PREFIX)
