"""Searches the names, content and keys of the configurations that a client can read."""

import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final

from rollbook.patterns import compile_wildcards
from rollbook_common.api.config_search import ConfigMatch, ConfigMatches, MatchingLine
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES
from rollbook_common.program.pacing import Pacer
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.key_and_text_search import SearchTerm, find_placeholders
from rollbook_registry.configs.core.key_index import build_index
from rollbook_registry.configs.core.search import ConfigFilter, make_name_pattern
from rollbook_registry.configs.parse_and_diff_queue import MAX_SMALL_JOB_BYTES, RequestQueue, run_in_worker

MAX_LINES: Final = 5
PAGE_SECONDS: Final = 3.0
"""Parsing every configuration can take a minute, so a page ends after this time even if it is not full."""


class ContentSearch:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._queue = RequestQueue("searches")

    async def search(
        self,
        viewer: ClientIdentity,
        text: str,
        scope: ConfigFilter,
        *,
        after: str,
        limit: int,
        uses: bool = False,
    ) -> ConfigMatches:
        """Return the page of results that follows the cursor ``after``. With ``uses``, find placeholders.

        Raises:
            Problem: 429 if too many searches are waiting, or 503 if configurations are unavailable.
        """
        page, term, keys = ConfigMatches(), SearchTerm(text), set(text.encode().lower().split())
        async with self._queue.take_turn():
            await self._center.confirm_current()
            deadline = time.monotonic() + PAGE_SECONDS
            async for cursor, is_named, config in self._iter_candidates(viewer, text, scope, after):
                is_encrypted = bool(config.record.encrypted_data_key)
                lines, is_complete = [], True
                if uses and not is_encrypted:
                    lines = await _run(config.content, partial(find_placeholders, config.content, keys))
                elif not is_encrypted:
                    lines, is_complete = await self._find_lines(term, config)
                if not lines and not is_complete:
                    page.unparsed.append(str(config.key.config))
                if lines or is_named:
                    if len(page.matches) == limit:
                        page.next = after
                        break
                    page.matches.append(
                        ConfigMatch(
                            **config.key.config._asdict(),
                            gray=config.key.gray,
                            lines=lines if uses else lines[:MAX_LINES],
                            has_more_lines=not uses and len(lines) > MAX_LINES,
                        )
                    )
                page.unsearched += is_encrypted
                after = cursor
                if time.monotonic() > deadline:
                    page.next = after
                    break
        return page

    async def _iter_candidates(
        self, viewer: ClientIdentity, text: str, scope: ConfigFilter, after: str
    ) -> AsyncIterator[tuple[str, bool, StoredConfig]]:
        """Yield the cursor of each remaining version, whether its name matches, and the version itself."""
        catalog, can_read = self._center.catalog, self._center.access.can_read
        matches_name = compile_wildcards(make_name_pattern(text.lower()))
        last, pacer = tuple(after.split("/")), Pacer()
        for rank, is_named in (("0", True), ("1", False)):
            if rank < last[0]:
                continue
            for key in catalog.iter_keys(scope.namespace, last[1:4] if rank == last[0] else ()):
                await pacer.pause_if_due()
                if matches_name(key.data_id.lower()) != is_named or not can_read(viewer, key):
                    continue
                for config in catalog.list_served(key):
                    cursor = (rank, *key, config.key.gray)
                    if cursor > last and scope.matches(config):
                        yield "/".join(cursor), is_named, config
                        await pacer.pause_if_due()

    async def _find_lines(self, term: SearchTerm, config: StoredConfig) -> tuple[list[MatchingLine], bool]:
        """Return the matching lines, and whether the search was complete. A syntax error can hide keys."""
        content, cache = config.content, self._center.key_indexes
        config_type = select_format(config.key.config.data_id, config.record.type)
        index = None
        if term.needs_index(content, config_type):
            if (index := cache.find(config, config_type)) is None:
                index = await _run(content, lambda: build_index(content, config_type))
                cache.add(config, config_type, index)
        elif not await _run(content, lambda: term.occurs_in(content)):
            return [], True
        lines, is_complete = await _run(
            content, lambda: term.find_lines(content, config_type, index, MAX_LINES + 1)
        )
        return lines, is_complete or config_type not in KEYED_TYPES


async def _run[T](content: bytes, job: Callable[[], T]) -> T:
    # Process small files on the event loop, in paced steps. A worker thread that processed them back to back
    # would hold the GIL, and the event loop would have to wait for it after every system call.
    return job() if len(content) <= MAX_SMALL_JOB_BYTES else await run_in_worker(job)
