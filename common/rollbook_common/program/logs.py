"""Configures structured logging to standard error."""

import contextlib
import logging
import os
import select
import sys
import threading
from typing import Final, TextIO, cast

import structlog
from structlog.typing import Processor

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
AUTO: Final = "auto"
LOG_FORMATS: Final = (AUTO, "json", "console")
LOG_FORMAT_HELP: Final = (
    "Log format. 'json' is machine-readable and 'console' is human-readable. 'auto' selects 'console' when "
    "logging to a terminal, and 'json' otherwise."
)

WRITE_TIMEOUT: Final = 1.0
"""Seconds to wait for a blocked log reader. After that, output is dropped until the reader recovers."""

_WRITE_SIZE: Final = getattr(select, "PIPE_BUF", 4096)
"""The number of bytes that a writable pipe accepts without blocking: 4,096 on Linux and 512 on macOS."""


class NonBlockingStream:
    """Wraps standard error and drops output if necessary, so that a stuck reader cannot hang the process."""

    def __init__(self, stream: TextIO) -> None:
        self._descriptor = stream.fileno()
        self._lock = threading.Lock()
        self._write_timeout = WRITE_TIMEOUT
        self._line_truncated = False

    def write(self, text: str) -> None:
        with self._lock:
            data = (b"\n" if self._line_truncated else b"") + text.encode(errors="backslashreplace")
            while data and self._wait_until_writable():
                try:
                    written = os.write(self._descriptor, data[:_WRITE_SIZE])
                except OSError:
                    break
                data = data[written:]
                self._line_truncated = bool(data)

    def flush(self) -> None: ...

    def _wait_until_writable(self) -> bool:
        if not hasattr(select, "poll"):  # not available on every platform
            return True
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        ready = bool(poll.poll(1000 * self._write_timeout))
        self._write_timeout = WRITE_TIMEOUT if ready else 0.0
        return ready


def configure_logging(level: str, log_format: str) -> None:
    """Send logs to standard error.

    ``level`` applies to structlog and the SDK. Other libraries never log below the warning level.
    """
    stream = sys.stderr
    is_terminal = stream is not None and stream.isatty()
    is_json = log_format == "json" or (log_format == AUTO and not is_terminal)
    # Standard error may be missing, or may have been replaced by an object without a file descriptor.
    with contextlib.suppress(AttributeError, OSError):
        stream = cast("TextIO", NonBlockingStream(stream))
    number = logging.getLevelNamesMapping()[level.upper()]
    renderer: Processor = (
        structlog.processors.JSONRenderer()
        if is_json
        else structlog.dev.ConsoleRenderer(colors=is_terminal and "NO_COLOR" not in os.environ)
    )
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso")
        if is_json
        else structlog.processors.TimeStamper(fmt="%H:%M:%S", utc=False),
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[*shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(stream),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
        )
    )
    logging.basicConfig(level=max(number, logging.WARNING), handlers=[handler], force=True)
    logging.getLogger("rollbook").setLevel(number)
