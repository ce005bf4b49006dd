"""Runs the code blocks of the documentation on this machine."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import shlex
import shutil
import socket
import sys
from pathlib import Path
from typing import NamedTuple

import yaml
from tests.support.network import loopback
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess
from tests.support.timeouts import TIMEOUT

ROOT = Path(__file__).parents[3]


def _find_pages(*patterns: str) -> list[str]:
    return [str(path.relative_to(ROOT)) for pattern in patterns for path in sorted(ROOT.glob(pattern))]


PAGES = _find_pages("*.md", "docs/**/*.md", "charts/*/README.md", "examples/*/README.md", "tests/*/README.md")
DEVELOPER_PAGES = _find_pages("CONTRIBUTING.md", "docs/development/*.md", "tests/*/README.md")
"""Pages whose examples are checked but never executed, because they would run the test suites."""

_FENCED = re.compile(r"^( *)```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_INDENTED = re.compile(r"(?:^    (?:kubectl|helm|make|rollbook[a-z-]*|curl) .*\n)+", re.MULTILINE)
_ASSIGNMENT = re.compile(r"[A-Z_]+=")


class Block(NamedTuple):
    """A code block. For a Python program, ``output`` holds the text block that follows it."""

    where: str
    language: str
    text: str
    output: str = ""


def blocks(page: str) -> list[Block]:
    """Return all blocks of a page in order."""
    text = (ROOT / page).read_text()
    found = []
    for match in _FENCED.finditer(text):
        body = re.sub(rf"^{match[1]}", "", match[3], flags=re.MULTILINE)
        found.append((match.start(), match.end(), match[2], body))
    for match in _INDENTED.finditer(text):
        if not any(start <= match.start() < end for start, end, *_ in found):
            body = re.sub(r"^    ", "$ ", match[0], flags=re.MULTILINE)
            found.append((match.start(), match.end(), "console", body))
    result: list[Block] = []
    after = -1
    for start, end, language, body in sorted(found):
        if (
            language == "text"
            and result
            and result[-1].language == "python"
            and not text[after:start].strip()
        ):
            result[-1] = result[-1]._replace(output=body)
        else:
            result.append(Block(f"{page}:{text.count(chr(10), 0, start) + 1}", language, body))
        after = end
    return result


class Command(NamedTuple):
    """A command, and its documented output."""

    text: str
    output: str

    @property
    def program(self) -> str:
        """The program's name, including the subcommand or module if that determines how it is run."""
        words = list(itertools.dropwhile(_ASSIGNMENT.match, self.text.split()))
        if words[:2] == ["python3", "-m"]:
            return " ".join(words[:3])
        is_long = words[0] == "rollbook" and "--" in words
        return " ".join(words[:2]) if is_long else words[0]


def commands(block: Block) -> list[Command]:
    """Split a console session or shell script into commands. Indented lines continue a command."""
    if block.language == "sh":
        text = re.sub(r"^#.*\n", "", block.text, flags=re.MULTILINE)
        return [Command(part, "") for part in re.split(r"\n(?! )", text.strip())]
    found = re.split(r"^\$ ", block.text, flags=re.MULTILINE)
    assert not found[0], f"{block.where} does not begin with a prompt"
    result = []
    for part in found[1:]:
        lines = part.splitlines()
        last = next((n for n, line in enumerate(lines[1:], 1) if not line.startswith(" ")), len(lines))
        result.append(Command("\n".join(lines[:last]), "\n".join(lines[last:]).strip()))
    return result


_PORTS = {7848: "SESSION", 8848: "HTTP", 9848: "GRPC", 8849: "LOOKUP", 8850: "HOOKS"}
_PORTS |= dict.fromkeys((8080, 8081, 8082, 8852), "")
_READY = {
    "rollbook-registry": "serving",
    "rollbook-sidecar": "serving",
    "rollbook dev": "orders is healthy\n",
    "rollbook register": "{words[2]} is healthy\n",
    "rollbook watch": "",
    "python3 -m http.server": "",
}
"""What each long-running program logs when it is ready. ``words`` is its command line."""

_DEFAULT_SETUP = (
    "rollbook-registry",
    "python3 -m http.server 8080 --bind 127.0.0.1",
    "rollbook-sidecar --registry localhost --register orders --port 8080",
    "rollbook wait orders",
)
"""What a page can assume to be running, unless it starts its own registry."""

_STARTS_REGISTRY = {"rollbook-registry", "rollbook dev"}
_EXAMPLE_INSTALL = re.compile(r"pip install \./(examples/\S+)")

_HOST = re.compile(r"(?:https?://|--registry[= ]|--at[= ])([^\s:/'\"]+)")
_LOCAL = re.compile(r"localhost|127\.[0-9.]+|[a-z]+\.rollbook")


def names_other_hosts(command: str) -> bool:
    """Return whether the command refers to a host other than this machine."""
    return not all(_LOCAL.fullmatch(host) for host in _HOST.findall(command))


def installs_example(command: Command) -> bool:
    """Return whether the command installs a package from ``examples``, which works without a network."""
    return _EXAMPLE_INSTALL.fullmatch(command.text) is not None


_CURL = """curl() { command curl -4 --interface 127.0.0.1 -sS --fail-with-body --max-time 20 "$@"; }
"""
"""A loopback source address prevents connections to other machines."""


class Reader:
    """Runs the examples of one page in order, in its own directory and on its own ports.

    Before the first example, it starts a registry and an ``orders`` service with a sidecar. An example that
    starts its own registry replaces this setup and stops all other programs.

    It replaces addresses such as 10.0.0.7 by loopback ones, so that it reaches no other machine.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ports = {port: free_port() for port in _PORTS}
        self._variables = {f"ROLLBOOK_{n}_PORT": str(self._ports[p]) for p, n in _PORTS.items() if n}
        self._variables["ROLLBOOK_AT"] = f"127.0.0.1:{self._ports[8848]}"
        self._variables["no_proxy"] = "localhost,127.0.0.1"
        self._variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._variables |= loopback.environment()
        self._variables["PYTHONPATH"] += f"{os.pathsep}{directory / 'packages'}"
        self._stack = contextlib.AsyncExitStack()
        self._running: list[LoggedProcess] = []
        self._last = "{}"
        directory.mkdir(exist_ok=True)
        # Create the sample files that the examples refer to.
        (directory / "items").write_text("[]")
        shutil.copytree(ROOT / "examples/greeter", directory / "examples/greeter", dirs_exist_ok=True)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc: object) -> None:
        exited = [process.log for process in self._running if process.process.returncode is not None]
        await self._stack.__aexit__(*exc)  # After a failure, this prints the log of each program.
        assert not exited, f"a long-running program exited early: {exited}"

    def here(self, text: str) -> str:
        """Adapt an example to this run by replacing the documented ports with the reserved ports."""
        text = re.sub(r"--registry localhost(?!:)", "--registry localhost:7848", text)
        # Otherwise, pages that are tested in parallel could all choose the first free port after 8080.
        text = re.sub(r"^rollbook dev (?!.*--port )", "rollbook dev --port 8080 ", text)
        # Extend deadlines so that the examples pass on a busy machine.
        text = re.sub(r"(?<=X-Rollbook-Deadline: )\d+ms", "15s", text)
        ports = "|".join(map(str, _PORTS))
        return re.sub(rf"(?<![\d.])({ports})(?!\d)", lambda found: str(self._ports[int(found[1])]), text)

    async def follow(self, command: Command) -> None:
        """Run a command, or start it in the background if it is a long-running program."""
        if command.program in _STARTS_REGISTRY:
            await self._stack.aclose()
            self._running.clear()
            await self._start(command)
        elif example := _EXAMPLE_INSTALL.fullmatch(command.text):
            flags = "--quiet --no-deps --no-build-isolation --no-index --target packages"
            await self._run_command(Command(f"pip install {flags} {shlex.quote(str(ROOT / example[1]))}", ""))
        elif command.program == "echo" and "|" not in command.text:
            # Skip the default setup, because the file may be for a registry that the page starts later.
            await self._run_command(command)
        else:
            await self._ensure_setup()
            await (self._start if command.program in _READY else self._run_command)(command)

    async def _ensure_setup(self) -> None:
        if not self._running:
            for text in _DEFAULT_SETUP:
                await self.follow(Command(text, ""))

    async def _start(self, command: Command) -> None:
        """Start a long-running program and wait until it is ready."""
        words = shlex.split(self.here(command.text), comments=True)
        process = LoggedProcess("env", "-C", str(self._directory), *words, **self._variables)
        self._running.append(await self._stack.enter_async_context(process))
        if ready := _READY[command.program]:
            await process.wait_for_log_event(
                "application_up" if "--register" in words else ready.format(words=words)
            )

    async def _run_command(self, command: Command) -> None:
        """Run a command. It must succeed and eventually print the documented output."""
        text = re.sub(r"\b10(\.\d+\.\d+\.\d+)", r"127\1", self.here(command.text))
        if command.program == "export":
            self._variables |= dict(word.split("=", 1) for word in shlex.split(text)[1:])
            return
        # Replace an abbreviated key with the full key from the previous command's output.
        text = re.sub(r'"key":"[^"]*…"', lambda _: f'"key":"{json.loads(self._last)["key"]}"', text)
        async with asyncio.timeout(TIMEOUT):
            while True:
                status, output = await self._run("bash", "-ec", _CURL + text)
                assert status == 0, f"{text}\nexited with status {status}: {output}"
                if _output_matches(self.here(command.output), output):
                    break
                print(f"{text}\nprints {output!r}, waiting for {command.output!r}")
                await asyncio.sleep(0.1)
        self._last = output

    async def run(self, block: Block) -> None:
        """Run a Python program. It must print the documented output."""
        # Use the HTTP port, which also accepts sessions, so that the client can find the HTTP API.
        program = re.sub(r"\b7848\b", str(self._ports[8848]), block.text)
        await self._ensure_setup()
        (self._directory / "program.py").write_text(program)
        status, output = await self._run(sys.executable, "program.py")
        assert (status, output) == (0, block.output), f"exited with status {status} and printed {output!r}"

    async def _run(self, *words: str) -> tuple[int, str]:
        process = await asyncio.create_subprocess_exec(
            *words,
            cwd=self._directory,
            env={k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")} | self._variables,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(TIMEOUT):
                output, _ = await process.communicate()
        except TimeoutError:
            process.kill()
            output, _ = await process.communicate()
            raise AssertionError(f"{' '.join(words)} timed out; output: {output.decode()}") from None
        return process.returncode or 0, output.decode()


def _output_matches(expected: str, output: str) -> bool:
    """Return whether the output matches the page: the same JSON fields, or the same words."""
    if expected.startswith("{"):
        return {*re.findall(r'"(\w+)":', expected)} <= {*re.findall(r'"(\w+)":', output)}
    return not expected or expected.replace("laptop", socket.gethostname()).split() == output.split()


def read_namespace_steps():
    """Return the chart values in each row of the changelog's table for the namespaces of applications."""
    table = (ROOT / "CHANGELOG.md").read_text().partition("| Setup | Values |\n|---|---|\n")[2]
    cells = [row.split("|")[2] for row in table.partition("\n\n")[0].splitlines()]
    return [yaml.safe_load("\n".join(re.findall("`(.+?)`", cell))) or {} for cell in cells]
