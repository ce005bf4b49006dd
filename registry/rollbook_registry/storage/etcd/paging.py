"""Reads all records from one etcd member, at a single revision and in pages of bounded size.

etcd limits a page by its number of records, but a record can have anywhere from a few bytes to more than a
megabyte. The page size therefore adapts to the records seen so far, and a response that turns out to be too
large is abandoned and requested again with fewer records.
"""

from collections.abc import AsyncIterator
from typing import Final

from rollbook_registry.storage.core.interface import StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError, ResponseTooLargeError
from rollbook_registry.storage.etcd.core import json_codec

PAGE_BYTES: Final = 1024 * 1024
"""Target size of the values in a page."""
MAX_RESPONSE_BYTES: Final = 4 * 1024 * 1024

FIRST_PAGE_SIZE: Final = 2
SMALL_PAGE_SIZE: Final = 32
PAGES_PER_RANGE: Final = 200
"""Target number of requests for the remaining keys. Pages exceed `SMALL_PAGE_SIZE` only to meet it.

etcd builds each response in memory, so a long page of large records can exhaust its memory. However, etcd
also counts all remaining keys for each request, which makes short pages slow when there are many keys.
"""


class RecordPages:
    """One revision of the records under ``prefix``. By default, the first page determines the revision.

    Attributes:
        header: The revision that is being read, and the ID of the etcd cluster.
    """

    def __init__(
        self, client: EtcdClient, url: str, *, prefix: bytes, max_records: int, revision: int = 0
    ) -> None:
        self._client = client
        self._url = url
        self._prefix = prefix
        self._max_records = max_records
        self.header = json_codec.ResponseHeader(revision=revision)

    async def read(self, start: bytes = b"") -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Yield the keys, without the prefix, and the values of the records from ``start`` onward."""
        key, limit = self._prefix + start, min(FIRST_PAGE_SIZE, self._max_records)
        while True:
            try:
                page = await self._fetch_page(key, limit)
            except EtcdError as error:
                is_too_large = isinstance(error, ResponseTooLargeError)
                if limit == 1 or not (is_too_large or error.outcome is StoreOutcome.TIMEOUT):
                    raise
                limit = max(1, limit // 10)
                continue
            if not self.header.revision:
                self.header = page.header
            yield [(record.key[len(self._prefix) :], record.value) for record in page.kvs]
            if not page.more:
                return
            key = page.kvs[-1].key + b"\0"
            average = sum(len(record.value) for record in page.kvs) // len(page.kvs)
            limit = min(
                2 * limit,
                self._max_records,
                max(1, PAGE_BYTES // (average + 1)),
                max(SMALL_PAGE_SIZE, page.count // PAGES_PER_RANGE),
            )

    async def _fetch_page(self, key: bytes, limit: int) -> json_codec.RangeResponse:
        body = json_codec.encode_range_request(
            key, json_codec.prefix_range_end(self._prefix), revision=self.header.revision, limit=limit
        )
        return await self._client.request_member(
            self._url,
            json_codec.RANGE_PATH,
            body,
            json_codec.decode_range_response,
            max_bytes=MAX_RESPONSE_BYTES if limit > 1 else None,
        )
