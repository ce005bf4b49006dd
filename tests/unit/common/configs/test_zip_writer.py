"""The streaming zip writer produces files that ``zipfile`` and our own reader accept."""

from __future__ import annotations

import io
import random
import zipfile

from rollbook_common.configs.zip_reader import ZipReader
from rollbook_common.configs.zip_writer import ZipWriter


def test_names_content_and_the_comment_are_preserved():
    files = {"组/订单": b"a: 1", "G/empty": b"", "G/large": random.Random(0).randbytes(300_000)}
    writer = ZipWriter()
    pieces = [piece for name, content in files.items() for piece in writer.encode_file(name, [content])]
    pieces += writer.encode_directory("注释")
    archive = zipfile.ZipFile(io.BytesIO(b"".join(pieces)))
    assert {name: archive.read(name) for name in archive.namelist()} == files
    assert archive.comment.decode() == "注释"
    assert max(map(len, pieces)) < 100_000


def test_large_counts_and_offsets_are_stored_in_zip64_fields(monkeypatch):
    monkeypatch.setattr("rollbook_common.configs.zip_writer._MAX_COUNT", 2)
    writer = ZipWriter()
    # The reader locates entries relative to the end of the file, so the first 4 GiB can be left out.
    writer._offset = 2**32 - 10
    pieces = [piece for name in "abc" for piece in writer.encode_file(name, [name.encode()])]
    file = io.BytesIO(b"".join([*pieces, *writer.encode_directory()]))
    reader = ZipReader(file)
    contents = [b"".join(reader.read_chunks(entry.position, entry.name)) for entry in reader.iter_entries()]
    assert (contents, reader.declared_count) == ([b"a", b"b", b"c"], 3)
