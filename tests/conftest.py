"""What holds for all tests."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Generator

MAIN_JOB = Path(__file__).parent / "main_job"


def pytest_configure(config: pytest.Config) -> None:
    """Keep the tests, their fixtures and their subprocesses away from the user's own CLI contexts."""
    directory = tempfile.TemporaryDirectory(prefix="rollbook-contexts-")
    config.add_cleanup(directory.cleanup)
    os.environ["ROLLBOOKCONFIG"] = f"{directory.name}/contexts.json"
    os.environ.pop("ROLLBOOK_CONTEXT", None)


@pytest.fixture(autouse=True)
def _forget_logins() -> Generator[None]:
    """Prevent a ``rollbook login`` in one test from redirecting the commands of later tests."""
    path = Path(os.environ["ROLLBOOKCONFIG"])
    yield
    path.unlink(missing_ok=True)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Under CI a skipped test is a failure: what is not shown there is not shown."""
    if os.environ.get("CI", "").lower() not in {"true", "1"}:
        return
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    skipped = reporter.stats.get("skipped", []) if reporter else []
    if skipped and session.exitstatus == pytest.ExitCode.OK:
        reporter.write_line(f"under CI no test may be skipped, and {len(skipped)} were", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> Generator[None]:
    """Say before the closing line of `make test` what it has left out."""
    yield
    if config.option.markexpr == "not thorough" and MAIN_JOB in map(Path.absolute, map(Path, config.args)):
        terminalreporter.write_line(
            "left out: a real Kubernetes (make test-cluster), official Nacos clients but Python's "
            "(make test-sdks), simulations, faults and long tests (make test-all, which runs everything)"
        )
