"""The calls with which the operator reports the state of pods to the registry."""

from abc import abstractmethod
from collections.abc import Mapping

from rollbook import protocol
from rollbook._session.core.state import SessionState


class OperatorCalls:
    """The methods of :class:`rollbook.Client` that applications do not need.

    They are in a base class to keep them apart from the API for applications. This class has no state of its
    own: the client provides the session and implements the abstract methods.
    """

    session: SessionState

    async def pod_barrier(self, uid: str, state: str, *, timeout: float) -> protocol.Done:
        """Send a barrier for a pod's Nacos instances. Only the operator and sidecars call this method."""
        self._require_running()
        return await self._wait_for_answer(
            self.session.request_barrier((), timeout, pod=uid, pod_state=state)
        )

    def close_pods(self, *uids: str) -> None:
        """Report that pods are terminating. Only the operator calls this method."""
        self.session.announce_terminating_pods(uids)
        self._send_and_dispatch()

    def fence_pods(self, *pods: protocol.GonePod) -> None:
        """Report that pods are confirmed to be gone. Only the operator calls this method."""
        self.session.announce_fenced_pods(pods)
        self._send_and_dispatch()

    def report_pod_health(self, pods: Mapping[str, protocol.PodHealth | None]) -> None:
        """Report the health of pods by UID, or ``None`` if one is gone. Only the operator calls this."""
        self.session.announce_pod_health(pods)
        self._send_and_dispatch()

    def synced(self) -> None:
        """Report that the entries of all pods have been put. Only the operator calls this method."""
        self.session.mark_synced()
        self._send_and_dispatch()

    @abstractmethod
    def _require_running(self) -> None: ...

    @abstractmethod
    async def _wait_for_answer(self, request_id: int) -> protocol.Done: ...

    @abstractmethod
    def _send_and_dispatch(self) -> None: ...
