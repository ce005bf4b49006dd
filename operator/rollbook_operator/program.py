"""Process setup and exit statuses shared by the operator and the webhook."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final, Protocol

import structlog
import uvloop

from rollbook.errors import Problem, bad_value
from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError
from rollbook_common.program import logs
from rollbook_operator.kube_clients.leader_election import OperatorSuperseded

EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2


class ProgramSettings(Protocol):
    """The settings that the operator and the webhook have in common."""

    @property
    def kubeconfig(self) -> Path | None: ...
    @property
    def log_level(self) -> str: ...
    @property
    def log_format(self) -> str: ...


def run_program(name: str, settings: ProgramSettings, run: Callable[[KubeApi], Awaitable[None]]) -> None:
    """Run the program until it stops, then exit with a nonzero status if it failed.

    ``name`` is the command name, which also determines the logger name and the user agent.
    """
    logs.configure_logging(settings.log_level, settings.log_format)
    log = structlog.get_logger(name.replace("-", "."))

    async def run_with_api() -> None:
        async with _open_kube_api(settings.kubeconfig, name) as kube:
            await run(kube)

    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(run_with_api())
    except Problem as problem:
        log.error("cannot_start", detail=problem.detail)  # noqa: TRY400  # expected error, no traceback
        sys.exit(EXIT_USAGE)
    except OperatorSuperseded as error:
        log.error(  # noqa: TRY400  # expected error, no traceback
            "superseded", detail=f"another operator has taken over as the leader: {error}"
        )
        sys.exit(EXIT_FAILED)
    except KubeError as error:
        log.error("api_refused", detail=str(error))  # noqa: TRY400  # expected error, no traceback
        sys.exit(EXIT_FAILED)
    except RuntimeError, OSError:
        log.exception("failed")
        sys.exit(EXIT_FAILED)


def check_kubeconfig(settings: ProgramSettings) -> None:
    """Raise the ``Problem`` that ``--kubeconfig`` would cause at startup, without connecting."""
    if settings.kubeconfig is not None:
        with _explain_kubeconfig_errors(settings.kubeconfig):
            asyncio.run(KubeApi.check_kubeconfig(settings.kubeconfig))


@contextlib.asynccontextmanager
async def _open_kube_api(kubeconfig: Path | None, user_agent: str) -> AsyncIterator[KubeApi]:
    async with contextlib.AsyncExitStack() as stack:
        with _explain_kubeconfig_errors(kubeconfig):
            kube = await stack.enter_async_context(
                KubeApi.from_kubeconfig(kubeconfig, user_agent=user_agent)
                if kubeconfig
                else KubeApi.in_cluster(user_agent=user_agent)
            )
        yield kube


@contextlib.contextmanager
def _explain_kubeconfig_errors(kubeconfig: Path | None) -> Iterator[None]:
    try:
        yield
    except (LookupError, OSError, ValueError) as error:
        raise bad_value(
            "--kubeconfig",
            str(kubeconfig or ""),
            f"the path of a valid kubeconfig file when running outside a pod ({error})",
        ) from None
