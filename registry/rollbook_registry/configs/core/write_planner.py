"""Computes the records that a configuration change has to write.

Planning checks conditions and limits against the current catalog, but performs no I/O and has no side
effects. The writer can therefore discard a plan and request a new one when its commit conflicts with another
change.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from rollbook.errors import Problem, bad_value, over_limit
from rollbook.model.config_responses import ROLLOUT_RUNNING
from rollbook.model.configs import BETA, DEFAULT_CONFIG_TYPE, ConfigKey, guess_config_type
from rollbook.phrases import Phrase
from rollbook_common.api.rollout_updates import RolloutUpdate
from rollbook_registry.configs.core.catalog import ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.draft_bases import (
    check_base_is_current,
    check_rollout_is_current,
    choose_base_version,
    find_base_version,
)
from rollbook_registry.configs.core.gray_release_matching import MAX_GRAY_VERSIONS
from rollbook_registry.configs.core.managed_configs import check_managing_source, check_rollout_update
from rollbook_registry.configs.core.proposal_rules import (
    check_proposal_limits,
    check_reviewed,
    make_no_proposal_error,
)
from rollbook_registry.configs.core.records import (
    FORMAL,
    PROPOSAL,
    ConfigChange,
    ConfigHistoryChange,
    ConfigRecord,
    ConfigText,
    ConfigTextChange,
    GrayRule,
    HistoryKey,
    VersionKey,
    make_history_record,
    pack_content,
)
from rollbook_registry.configs.core.write_preconditions import Condition
from rollbook_registry.configs.core.write_request import (
    NO_DETAILS,
    Author,
    ConfigDetails,
    ConfigWrite,
    get_details,
)
from rollbook_registry.storage.core.interface import MAX_CHANGES
from rollbook_registry.storage.core.record_kind import RecordChange


class WritePlan[T](NamedTuple):
    """The changes to commit, and the result to return to the caller afterward."""

    changes: list[RecordChange]
    result: T


@dataclasses.dataclass(eq=False, repr=False)
class ConfigPlanner:
    """Plans changes against the current state of the catalog.

    Args:
        max_configs: The maximum number of configurations, excluding deleted configurations.
        max_bytes: The maximum total size of all content and history.
    """

    _catalog: ConfigCatalog
    _wall: Callable[[], float]
    _max_configs: int
    _max_bytes: int

    def plan_publication(
        self,
        key: VersionKey,
        text: ConfigText,
        details: ConfigDetails,
        rule: GrayRule | None,
        author: Author,
        condition: Condition | None,
    ) -> WritePlan[StoredConfig]:
        """Plan a new version, and prune the history entries that have expired."""
        ending = []
        if author.replaces is not None:
            replaced = self._find_unchanged_release(key.config, *author.replaces, field="replaces")
            if replaced.key == key:
                raise bad_value("replaces", key.gray, "a gray release other than the one to publish")
            check_managing_source(replaced, author)
            if author.base_version is None and key.gray != FORMAL:
                base = find_base_version(self._catalog, key.config, replaced.record)
                author = author._replace(base_version=base)
            ending = self._plan_deletion(replaced, author)
        changes, config = self._plan_version(key, text, details, rule, author, condition)
        # A new regular version may already end the same release, if it belongs to a rollout.
        changes += [change for change in ending if change[0] not in dict(changes)]
        # The rollout of a ConfigMap is exempt, because nobody else can publish its configurations.
        if rule is not None and rule.is_staged and not author.source and self._find_current(key) is None:
            check_rollout_is_current(self._catalog, key, text.md5, author.base_version)
        if changes:
            expired = self._catalog.expired_history(key, config.record.changed_at)
            changes += [ConfigHistoryChange(old, None) for old in expired[: MAX_CHANGES // 2]]
        return WritePlan(changes, config)

    def plan_write(self, write: ConfigWrite, author: Author) -> WritePlan[StoredConfig | None]:
        key, content, details, condition = write
        if content is None:
            return WritePlan(self.plan_removal(key, None, author, condition).changes, None)
        changes, config = self._plan_version(
            VersionKey(key), pack_content(content), details, None, author, condition
        )
        return WritePlan(changes, config)

    def plan_removal(
        self, key: ConfigKey, gray: str | None, author: Author, condition: Condition | None
    ) -> WritePlan[bool]:
        named = self._find_current(VersionKey(key, gray or FORMAL))
        # Anyone with write access can stop a gray release, even if it belongs to the rollout of a ConfigMap.
        stopper = (
            author._replace(source=named.record.source) if gray not in {None, FORMAL} and named else author
        )
        self._check_may_replace(named, stopper, condition)
        versions = [named] if named is not None else []
        if gray is None:
            versions += self._catalog.gray_versions(key)
        changes = [change for version in versions for change in self._plan_deletion(version, author)]
        return WritePlan(changes, bool(versions))

    def plan_rule_change(self, key: VersionKey, rule: GrayRule, author: Author) -> WritePlan[StoredConfig]:
        version = self._find_gray_version(key)
        details = ConfigDetails(encrypted_data_key=version.record.encrypted_data_key)
        text = pack_content(version.content)
        author = author._replace(note=version.record.note)
        record = self._make_record(key, version.record, text, details, rule, author)
        if _is_same(version.record, record):
            return WritePlan([], version)
        changes = self._plan_replacement(key, version, record, text)
        return WritePlan(changes, StoredConfig(key, record, version.content))

    def plan_promotion(
        self,
        key: VersionKey,
        author: Author,
        condition: Condition | None,
        formal_condition: Condition | None,
    ) -> WritePlan[StoredConfig]:
        """Plan to publish a gray release's content as the regular version, and to delete the release."""
        version = self._find_gray_version(key)
        if condition is not None:
            condition(version)
        changes, config = self._plan_regular_copy(version, author, formal_condition)
        return WritePlan(changes + self._plan_deletion(version, author), config)

    def plan_rollout_update(
        self, config: ConfigKey, content: bytes, update: RolloutUpdate, rule: GrayRule, author: Author
    ) -> list[RecordChange]:
        """Plan to change the state of a ConfigMap's rollout together with its gray release."""
        key, beta_key = VersionKey(config), VersionKey(config, BETA)
        formal = self._catalog.find_record(key)
        is_new_key = formal is None or formal.is_deleted
        if is_new_key and content and update.state == ROLLOUT_RUNNING and not update.targets:
            # A new key has no regular version until it is promoted, so a tombstone stores the state.
            tombstone = formal or ConfigRecord(version=1, changed_by=author.name)
            formal = msgspec.structs.replace(tombstone, source=author.source, changed_at=self._wall())
        if not check_rollout_update(config, formal, self._catalog.find_record(beta_key), update, author):
            return []
        assert formal is not None  # noqa: S101  # the check above requires a regular version
        if update.state == "promoted":
            return self._plan_version(key, pack_content(content), NO_DETAILS, None, author, None)[0]
        if update.state == ROLLOUT_RUNNING and update.targets:
            changes = self.plan_publication(beta_key, pack_content(content), NO_DETAILS, rule, author, None)[
                0
            ]
        else:
            changes = self._plan_rollout_end(config, author)
        if update.status != formal.rollout:
            changes.append(ConfigChange(key, msgspec.structs.replace(formal, rollout=update.status)))
        return changes

    def plan_proposal(
        self, config: ConfigKey, text: ConfigText, details: ConfigDetails, author: Author
    ) -> WritePlan[StoredConfig]:
        """Plan a new proposal, or the replacement of the author's own proposal."""
        key, formal = VersionKey(config, PROPOSAL), self._find_current(VersionKey(config))
        check_managing_source(formal, author)
        if formal is not None and msgspec.structs.replace(details, encrypted_data_key=None) != NO_DETAILS:
            detail = Phrase("%(config)s exists, so a proposal can change only its content", config=config)
            raise Problem("conflict", detail, field="dataId")
        before = self._catalog.find_record(key)
        if before is not None and not author.is_author_of(before):
            raise Problem(
                "conflict",
                Phrase(
                    "%(config)s already has a proposal by someone else, which must be published or rejected "
                    "first",
                    config=config,
                ),
                field="dataId",
            )
        record = self._make_record(key, before, text, details, None, author)
        if before is not None and _is_same(before, record) and self._catalog.has_stored_content(key):
            is_repeated = (before.note, before.base_version) == (record.note, record.base_version)
            if is_repeated:
                return WritePlan([], StoredConfig(key, before, text.content))
        changes: list[RecordChange] = [ConfigChange(key, record), ConfigTextChange(key, text)]
        check_proposal_limits(self._catalog, config, changes, max_bytes=self._max_bytes)
        return WritePlan(changes, StoredConfig(key, record, text.content))

    def plan_approval(
        self, config: ConfigKey, author: Author, etag: str, beta_version: int = 0
    ) -> WritePlan[StoredConfig]:
        """Plan to publish a proposal as the regular version, and to remove the proposal."""
        check_reviewed(self._catalog, config, etag)
        proposal = self._catalog.find_version(VersionKey(config, PROPOSAL))
        if proposal is None:
            raise make_no_proposal_error(config)
        author = author._replace(proposed_by=proposal.record.changed_by)
        changes, published = self._plan_regular_copy(proposal, author, None)
        if beta_version:
            beta = self._find_unchanged_release(config, BETA, beta_version, field="beta_version")
            changes += self._plan_deletion(beta, author)
        else:
            changes += self._plan_rollout_end(config, author)
        return WritePlan(changes + _plan_erasure(proposal.key), published)

    def plan_proposal_removal(
        self, config: ConfigKey, author: Author, etag: str | None, *, can_reject: bool
    ) -> WritePlan[ConfigRecord]:
        if etag is not None:
            check_reviewed(self._catalog, config, etag)
        key = VersionKey(config, PROPOSAL)
        record = self._catalog.find_record(key)
        if record is None:
            raise make_no_proposal_error(config)
        if not can_reject and not author.is_author_of(record):
            raise Problem(
                "forbidden",
                Phrase(
                    "rejecting someone else's proposal for %(config)s requires write access", config=config
                ),
                field="dataId",
            )
        return WritePlan(_plan_erasure(key), record)

    def _plan_regular_copy(
        self, version: StoredConfig, author: Author, formal_condition: Condition | None
    ) -> WritePlan[StoredConfig]:
        """Plan to publish the content of a gray release or proposal as the regular version."""
        formal_key = VersionKey(version.key.config)
        formal = self._find_current(formal_key)
        self._check_may_replace(formal, author, formal_condition)
        if formal_condition is None:  # A precondition shows that the author has seen the regular version.
            check_base_is_current(self._catalog, version, author.base_version)
        before = self._catalog.find_record(formal_key)
        details = ConfigDetails(encrypted_data_key=version.record.encrypted_data_key)
        if formal is None:
            details = get_details(version.record)
        text = pack_content(version.content)
        author = author._replace(note=author.note or version.record.note)
        record = self._make_record(formal_key, before, text, details, None, author)
        changes = self._plan_replacement(formal_key, formal, record, text)
        return WritePlan(changes, StoredConfig(formal_key, record, version.content))

    def make_independent_entry(self, change: ConfigHistoryChange) -> ConfigHistoryChange:
        """Rebuild a history entry with its full content, so that it stays valid whichever version follows."""
        config, gray, _ = change.key
        current = self._find_current(VersionKey(config, gray))
        if current is None or change.entry is None:
            return change
        entry = make_history_record(
            current.record, current.content, newer=b"", replaced_at=change.entry.replaced_at
        )
        return ConfigHistoryChange(change.key, entry)

    # --- parts of a plan -------------------------------------------------------------------------------

    def _plan_version(
        self,
        key: VersionKey,
        text: ConfigText,
        details: ConfigDetails,
        rule: GrayRule | None,
        author: Author,
        condition: Condition | None,
    ) -> tuple[list[RecordChange], StoredConfig]:
        current = self._find_current(key)
        self._check_may_replace(current, author, condition)
        before = current.record if current is not None else self._catalog.find_record(key)
        record = self._make_record(key, before, text, details, rule, author)
        # Publishing the same content again changes nothing, unless it repairs the stored copy.
        if current is not None and _is_same(current.record, record) and self._catalog.has_stored_content(key):
            is_rebased = author.base_version not in {None, current.record.base_version}
            if not is_rebased:
                return [], current
        if author.replaces is None:  # Replacing a release adds neither a release nor a configuration.
            self._check_limits(key, current)
        changes = self._plan_replacement(key, current, record, text)
        is_replaced = key.gray == FORMAL and before is not None and (before.rollout or before.md5 != text.md5)
        if is_replaced and self._catalog.may_have_releases(key.config):
            changes += self._plan_rollout_end(key.config, author)  # A new version supersedes a rollout.
        return changes, StoredConfig(key, record, text.content)

    def _plan_rollout_end(self, config: ConfigKey, author: Author) -> list[RecordChange]:
        """Plan to stop the gray release of a rollout, if there is one."""
        key = VersionKey(config, BETA)
        record = self._catalog.find_record(key)
        return (
            self._plan_deletion(StoredConfig(key, record, b""), author) if record and record.is_staged else []
        )

    def _find_gray_version(self, key: VersionKey) -> StoredConfig:
        version = self._catalog.find_version(key)
        if version is None or key.gray == FORMAL:
            detail = Phrase("%(config)s has no gray release named %(gray)s", config=key.config, gray=key.gray)
            raise Problem("not_found", detail, field="gray")
        return version

    def _find_unchanged_release(self, key: ConfigKey, gray: str, version: int, *, field: str) -> StoredConfig:
        release = self._catalog.find_version(VersionKey(key, gray))
        if release is None or release.record.version != version:
            raise Problem("precondition_failed", f"the gray release {gray} has changed or ended", field=field)
        return release

    def _check_may_replace(
        self, current: StoredConfig | None, author: Author, condition: Condition | None
    ) -> None:
        check_managing_source(current, author)
        if condition is not None:
            condition(current)

    def _make_record(
        self,
        key: VersionKey,
        before: ConfigRecord | None,
        text: ConfigText,
        details: ConfigDetails,
        rule: GrayRule | None,
        author: Author,
    ) -> ConfigRecord:
        now = self._wall()
        kept = before
        if kept is None or kept.is_deleted:
            kept = ConfigRecord(
                version=before.version if before is not None else 0,
                type=self._find_default_type(key.config),
                created_at=now,
                created_by=author.name,
                created_ip=author.ip,
            )
        given = {}
        if details != NO_DETAILS:
            given = {name: v for name, v in msgspec.structs.asdict(details).items() if v is not None}
            given["type"] = given.get("type", kept.type) or DEFAULT_CONFIG_TYPE
        regular = None if key.gray == FORMAL else self._find_current(VersionKey(key.config))
        if regular is not None and rule is not None:
            given["type"] = regular.record.type
        # The data key only decrypts the content that it was published with, so drop it if the content
        # changes. A gray release or proposal that has the regular version's content needs its key too.
        origin = kept if regular is None or kept.md5 == text.md5 else regular.record
        given.setdefault("encrypted_data_key", origin.encrypted_data_key if origin.md5 == text.md5 else "")
        base = None if key.gray == FORMAL else choose_base_version(self._catalog, key, author.base_version)
        return msgspec.structs.replace(
            kept,
            version=kept.version + 1,
            md5=text.md5,
            size=len(text.content),
            source=author.source,
            changed_at=now,
            changed_by=author.name,
            changed_ip=author.ip,
            rule=rule,
            annotation=author.annotate(kept.version + 1, base),
            rollout=None,
            **given,
        )

    def _find_default_type(self, key: ConfigKey) -> str:
        formal = self._catalog.find_record(VersionKey(key))
        return guess_config_type(key.data_id) if formal is None or formal.is_deleted else formal.type

    def _find_current(self, key: VersionKey) -> StoredConfig | None:
        """Return the current version.

        A corrupted version is returned with empty content, so that it can still be replaced or deleted.
        """
        try:
            return self._catalog.find_version(key)
        except Problem:
            record = self._catalog.find_record(key)
            return StoredConfig(key, record, b"") if record is not None else None

    def _check_limits(self, key: VersionKey, current: StoredConfig | None) -> None:
        if key.gray != FORMAL and current is None:
            count = len(self._catalog.gray_versions(key.config))
            if count >= MAX_GRAY_VERSIONS:
                detail = Phrase(
                    "%(config)s already has the maximum number of gray releases (%(count)s)",
                    config=key.config,
                    count=count,
                )
                raise Problem("limit_reached", detail)
        is_new = current is None and not self._catalog.has_config(key.config)
        if is_new and len(self._catalog) >= self._max_configs:
            raise over_limit(
                f"configuration limit reached: there are already {len(self._catalog)} configurations",
                "--max-configs",
                self._max_configs,
            )

    def _plan_replacement(
        self, key: VersionKey, current: StoredConfig | None, record: ConfigRecord, text: ConfigText | None
    ) -> list[RecordChange]:
        changes: list[RecordChange] = [ConfigChange(key, record), ConfigTextChange(key, text)]
        before = current.record if current is not None else self._catalog.find_record(key)
        if before is not None:
            entry = make_history_record(
                before,
                current.content if current is not None else b"",
                newer=text.content if text is not None else b"",
                replaced_at=record.changed_at,
            )
            changes.append(ConfigHistoryChange(HistoryKey(*key, before.version), entry))
        return changes

    def _plan_deletion(self, version: StoredConfig, author: Author) -> list[RecordChange]:
        record = ConfigRecord(
            version=version.record.version + 1,
            type=version.record.type,
            changed_at=self._wall(),
            changed_by=author.name,
            changed_ip=author.ip,
        )
        return self._plan_replacement(version.key, self._find_current(version.key), record, None)


def _plan_erasure(key: VersionKey) -> list[RecordChange]:
    return [ConfigChange(key, None), ConfigTextChange(key, None)]


def _is_same(current: ConfigRecord, wanted: ConfigRecord) -> bool:
    return current.md5 == wanted.md5 and current == msgspec.structs.replace(
        wanted,
        version=current.version,
        changed_at=current.changed_at,
        changed_by=current.changed_by,
        changed_ip=current.changed_ip,
        annotation=current.annotation,
        rollout=current.rollout,
    )
