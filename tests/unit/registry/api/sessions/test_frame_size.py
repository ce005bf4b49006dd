"""Frames are measured before they are decoded, in both encodings."""

import msgspec
import pytest

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.api.sessions.core.frame_size import check_frame_size

EVERY_MSGPACK_FORMAT = [
    None,
    True,
    1.5,
    *(sign * 2**bits for sign in (1, -1) for bits in (0, 6, 7, 8, 16, 32)),
    *("\N{ARABIC END OF AYAH}" * length for length in (0, 15, 100, 200, 40_000)),
    *(b"\xdd" * length for length in (0, 300, 70_000)),
    *(msgspec.msgpack.Ext(1, b"\xdd" * length) for length in (1, 2, 3, 4, 8, 16, 300, 70_000)),
    *([0] * length for length in (0, 15, 16, 70_000)),
    *(dict.fromkeys(range(length)) for length in (0, 15, 16)),
]


def check(data):
    finish_steps(check_frame_size(data, is_binary=True))


def test_values_are_counted_exactly_for_every_msgpack_format():
    used = len(EVERY_MSGPACK_FORMAT) + sum(
        len(v) for v in EVERY_MSGPACK_FORMAT if isinstance(v, (list, dict))
    )
    room = 500_000 - used - 1
    check(msgspec.msgpack.encode([*EVERY_MSGPACK_FORMAT, [0] * room]))
    with pytest.raises(Problem, match="at most 500000 values"):
        check(msgspec.msgpack.encode([*EVERY_MSGPACK_FORMAT, [0] * (room + 1)]))


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x92\x01", b"\xdc\x00", b"\xdb\xff\xff\xff\xff"])
def test_invalid_msgpack_is_left_to_the_decoder(data):
    check(data)
    with pytest.raises(Problem, match=r"."):
        protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL).decode_client_frame(data)


@pytest.mark.parametrize("subprotocol", protocol.SUBPROTOCOLS)
async def test_a_frame_with_too_many_values_is_rejected_in_order(start, subprotocol):
    speaker = await (await start()).open_raw_session(subprotocol)
    await speaker.say(protocol.Close(id=7, uids=[""] * 500_001), protocol.Ping(n=1))
    refusal = await speaker.hear(protocol.Refused)
    assert (refusal.id, refusal.problem.code) == (7, "too_large")
    assert "at most 500000 values" in refusal.problem.detail
    await speaker.hear(protocol.Pong)
