"""Compares the HPACK decoder with the hpack library."""

import hpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rollbook_common.grpc.header_compression import (
    MAX_HEADER_BYTES,
    MAX_TABLE_BYTES,
    HeaderDecoder,
    InvalidHeadersError,
    encode_headers,
)

NAMES = st.sampled_from([b":path", b"grpc-timeout", b"te", b"cookie"]) | st.binary(min_size=1, max_size=20)
VALUES = st.sampled_from([b"", b"/", b"trailers", b"x" * 1500]) | st.binary(max_size=200)
HEADERS = st.lists(st.tuples(NAMES, VALUES), max_size=8)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [25, pytest.param(200, marks=pytest.mark.thorough)])
def test_decodes_whatever_the_library_encodes(examples):
    @settings(max_examples=examples)
    @given(
        st.lists(
            st.tuples(HEADERS, st.booleans(), st.booleans(), st.none() | st.integers(0, MAX_TABLE_BYTES))
        )
    )
    def check(blocks):
        encoder, decoder = hpack.Encoder(), HeaderDecoder()
        for headers, huffman, is_sensitive, table_size in blocks:
            if table_size not in {None, encoder.header_table_size}:
                encoder.header_table_size = table_size
            block = encoder.encode([(*header, is_sensitive) for header in headers], huffman=huffman)
            assert decoder.decode_headers(block) == headers

    check()


def test_references_stay_correct_while_timeouts_cycle_through_the_table():
    encoder, decoder = hpack.Encoder(), HeaderDecoder()
    for number in range(500):
        headers = [(b":path", b"/Request/request"), (b"grpc-timeout", b"%du" % (2_999_000 + number))]
        assert decoder.decode_headers(encoder.encode(headers)) == headers


@pytest.mark.slow
@pytest.mark.parametrize("examples", [75, pytest.param(500, marks=pytest.mark.thorough)])
def test_agrees_with_the_library_about_damaged_blocks(examples):
    @settings(max_examples=examples)
    @given(HEADERS, st.binary(max_size=12), st.integers(0, 30), st.integers(0, 3))
    def check(headers, noise, start, length):
        encoder, ours, library = hpack.Encoder(), HeaderDecoder(), hpack.Decoder(MAX_HEADER_BYTES)
        first = encoder.encode(headers[:4])
        assert ours.decode_headers(first) == library.decode(first, raw=True)
        block = encoder.encode(headers)
        block = block[:start] + noise + block[start + length :]
        try:
            expected = library.decode(block, raw=True)
        except hpack.HPACKError:
            with pytest.raises(InvalidHeadersError):
                ours.decode_headers(block)
        else:
            assert ours.decode_headers(block) == expected

    check()


@given(HEADERS)
def test_encoded_headers_leave_the_table_empty(headers):
    decoder = hpack.Decoder()
    assert decoder.decode(encode_headers(headers), raw=True) == headers
    assert not decoder.header_table.dynamic_entries


@pytest.mark.parametrize(
    "block",
    [
        hpack.Encoder().encode([(b"x", b"y" * 4000)]) + b"\xbe" * 4,
        b"\xff" * 1000,
        b"\x3f\xe2\x1f",
        b"\x82\x20",
        b"\x80",
        b"\xbe",
        b"\x01\x05abc",
    ],
    ids=["bomb", "endless integer", "large table", "late size update", "index 0", "unknown index", "cut"],
)
def test_invalid_blocks_are_rejected(block):
    with pytest.raises(InvalidHeadersError):
        HeaderDecoder().decode_headers(block)
