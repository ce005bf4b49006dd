"""Tests that logging never crashes the process or blocks it for long."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.platforms.markers import requires_dev_full

from rollbook_common.program import logs


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as read, os.fdopen(writer, "w") as write:
        yield read, write


def lines(count):
    return [json.dumps({"n": n, "x": "y" * 1000}) + "\n" for n in range(count)]


def test_closed_log_reader_is_ignored(pipe):
    read, write = pipe
    sink = logs.NonBlockingStream(write)
    sink.write("a\n")
    assert read.readline() == b"a\n"
    read.close()
    sink.write("b\n")


@requires_dev_full
def test_full_disk_drops_lines():
    with Path("/dev/full").open("w") as full:
        sink = logs.NonBlockingStream(full)
        sink.write("a\n")
        sink.flush()


def test_stalled_reader_blocks_logging_only_once_and_lines_stay_separate(pipe, monkeypatch):
    read, write = pipe
    monkeypatch.setattr(logs, "WRITE_TIMEOUT", 0.01)
    sink = logs.NonBlockingStream(write)
    written = lines(1000)
    for line in written:
        sink.write(line)  # the total exceeds the pipe's buffer
    os.set_blocking(read.fileno(), False)
    before = read.read()
    sink.write('"again"\n')
    after = read.read()
    found = (before + after).decode().splitlines(keepends=True)
    whole = [line for line in found if line in written]
    assert whole == written[: len(whole)]
    assert whole
    assert len(found) - len(whole) in {1, 2}  # one line may have been truncated
    assert found[-1] == '"again"\n'


def test_long_line_is_written_completely(pipe):
    read, write = pipe
    line = "é" * 7_000 + "\n"  # This takes several writes, but fits into a 16 KiB pipe on macOS.
    logs.NonBlockingStream(write).write(line)
    assert read.readline().decode() == line


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pseudo-terminals")
def test_auto_format_uses_text_on_a_terminal_and_json_on_a_pipe():
    program = (
        "import structlog; from rollbook_common.program import logs; "
        "logs.configure_logging('info', logs.AUTO); "
        "structlog.get_logger().info('serving', port=1)"
    )
    terminal, process_end = os.openpty()
    for stderr in (subprocess.PIPE, process_end):
        result = subprocess.run([sys.executable, "-c", program], stderr=stderr, check=True)
        if stderr == subprocess.PIPE:
            assert json.loads(result.stderr)["port"] == 1
    shown = os.read(terminal, 1000).decode()
    os.close(terminal)
    os.close(process_end)
    assert "serving" in shown
    assert "{" not in shown
