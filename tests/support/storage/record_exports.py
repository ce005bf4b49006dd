"""Encodes and parses record exports that fit in memory."""

import io
from typing import NamedTuple

from rollbook_registry.tools.records.export_format import ExportEncoder, ExportReader


class ParsedExport(NamedTuple):
    """The parsed records by key, and warnings about likely mistakes such as misspelled fields."""

    records: dict[str, bytes]
    notes: list[str]


def encode_export(records):
    encoder = ExportEncoder()
    for key in sorted(records):
        yield encoder.encode_record(key, records[key])
    yield encoder.encode_closing_line()


def parse_export(data, *, keep_unreadable=False):
    reader = ExportReader(io.BytesIO(data), keep_unreadable=keep_unreadable)
    return ParsedExport({key: value for key, value, _ in reader.read_records()}, reader.notes)
