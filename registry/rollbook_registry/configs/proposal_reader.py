"""Describes pending proposals to reviewers. `ConfigWriter` creates, publishes, and removes them."""

import dataclasses
from collections.abc import Callable

import msgspec

from rollbook.model.config_responses import Proposal, ProposalInfo
from rollbook.model.configs import ConfigKey
from rollbook_common.configs.formats import select_format
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.draft_bases import find_base_version, get_current_version
from rollbook_registry.configs.core.proposal_rules import compute_proposal_etag, make_no_proposal_error
from rollbook_registry.configs.core.records import FORMAL, PROPOSAL, ConfigRecord, VersionKey
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
lazy from rollbook_common.configs.text_diff import make_config_diff


@dataclasses.dataclass(eq=False, repr=False)
class ProposalReader:
    """Reads proposals from the catalog. Callers first confirm that this replica is current."""

    _catalog: ConfigCatalog
    _access: ConfigAccess
    _present_record: Callable[[ConfigRecord, ClientIdentity], ConfigRecord]

    def __post_init__(self) -> None:
        self._diffs = RequestQueue("diffs")

    def list_readable(self, viewer: ClientIdentity, namespace: str | None = None) -> list[ProposalInfo]:
        """Return the proposals for the configurations that the viewer can read, sorted by key."""
        return [
            self.summarize(key, self._catalog.proposals[key], viewer)
            for key in sorted(self._catalog.proposals)
            if namespace in {None, key.namespace} and self._access.can_read(viewer, key)
        ]

    def summarize(self, key: ConfigKey, record: ConfigRecord, viewer: ClientIdentity) -> ProposalInfo:
        formal = dict(self._catalog.list_records(key)).get(FORMAL)
        described = record if formal is None or formal.is_deleted else formal
        return ProposalInfo(
            namespace=key.namespace,
            group=key.group,
            data_id=key.data_id,
            md5=record.md5,
            size=record.size,
            type=described.type,
            description=described.description,
            tags=described.tags,
            app=described.app,
            note=record.note,
            proposed_by=self._present_record(record, viewer).changed_by,
            proposed_at=record.changed_at,
            base_version=find_base_version(self._catalog, key, record),
            current_version=get_current_version(self._catalog, key),
        )

    async def describe(self, key: ConfigKey, viewer: ClientIdentity, *, reveal: bool = False) -> Proposal:
        """Return a proposal with its diff and ETag. The caller must have authorized reading ``key``.

        Raises:
            Problem: 404 ``not_found``, 429 ``limit_reached``, or 503 ``store_unavailable``.
        """
        async with self._diffs.take_turn():
            # Read everything without yielding, so that the ETag describes exactly the two sides of the diff.
            proposal = self._catalog.find_version(VersionKey(key, PROPOSAL))
            if proposal is None:
                raise make_no_proposal_error(key)
            formal = self._catalog.find_version(VersionKey(key))
            info = self.summarize(key, proposal.record, viewer)
            etag = compute_proposal_etag(self._catalog, key)
            old = formal.content if formal is not None else b""
            config_type = select_format(key.data_id, info.type)
            diff = await run_by_size(
                len(old) + len(proposal.content),
                make_config_diff,
                old,
                proposal.content,
                old_name=f"{key}\tversion {info.current_version}" if formal is not None else "/dev/null",
                new_name=f"{key}\tproposal",
                types=(config_type, config_type),
                reveal=reveal,
            )
        return Proposal(
            **msgspec.structs.asdict(info),
            content=proposal.content.decode(),
            encrypted_data_key=proposal.record.encrypted_data_key,
            diff=diff.decode(),
            etag=etag,
        )
