"""Hooks and fixtures that apply to every test suite."""

import gc
import os
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.timeouts import FACTOR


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


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``make test`` and ``make test-slow`` from importing modules that contain none of their tests."""
    if not collection_path.match("test_*.py"):
        return None
    if config.option.markexpr.startswith("not slow"):
        return "\npytestmark = pytest.mark.slow\n" in collection_path.read_text(encoding="utf-8") or None
    if config.option.markexpr.startswith("slow"):
        return "mark.slow" not in collection_path.read_text(encoding="utf-8") or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from repeatedly scanning the modules and tests, which are never freed."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Scale each test's time limit by the same factor as the timeouts within the tests."""
    if FACTOR == 1:
        return
    for item in items:
        marker = item.get_closest_marker("timeout")
        seconds = marker.args[0] if marker else float(config.getini("timeout"))
        options = marker.kwargs if marker else {}
        item.add_marker(pytest.mark.timeout(seconds * FACTOR, **options), append=False)


def _is_enabled(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in {"true", "1"}


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a CI run that skips tests, so that a missing prerequisite cannot go unnoticed."""
    if not _is_enabled("CI") or _is_enabled("ROLLBOOK_ALLOW_SKIPS"):
        return
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    skipped = reporter.stats.get("skipped", []) if reporter else []
    if skipped and session.exitstatus == pytest.ExitCode.OK:
        reporter.write_line(f"CI does not allow skipped tests, but {len(skipped)} were skipped", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> Generator[None]:
    yield
    if "not slow" in config.option.markexpr:
        terminalreporter.write_line(
            "Run `make test-slow` for the slower tests, or `make help` for all suites."
        )
