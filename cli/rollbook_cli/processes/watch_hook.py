"""Runs the command that ``rollbook watch`` and ``rollbook config watch`` invoke after each change."""

import asyncio
import shutil
from collections.abc import Sequence

import click

command_argument = click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND]")


def check_command(command: Sequence[str]) -> None:
    if command and shutil.which(command[0]) is None:
        raise click.UsageError(f"command not found: {command[0]!r}")


async def run_change_command(command: Sequence[str], data: bytes) -> None:
    """Run a command with ``data`` on its standard input and wait for it to exit."""
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE)
    try:
        await process.communicate(data)
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
    if process.returncode:
        click.echo(
            f"{command[0]} exited with code {process.returncode}; it will run again after the next change",
            err=True,
        )
