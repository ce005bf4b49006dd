"""Queries the other replicas about their clients, such as the subscribers of a service.

Each replica knows only the clients that are connected to it, so a cluster-wide view requires asking every
peer. A peer may be down or may not recognize a query, so callers must use a timeout and accept partial
results.
"""

import dataclasses
from collections.abc import Callable

import msgspec

from rollbook_registry.replication.core.membership import Membership, ReplicaPeer
from rollbook_registry.replication.core.messages import Answer, NotifierAnswer, Question, StreamPosition
from rollbook_registry.replication.core.outbox import Outbox


@dataclasses.dataclass(eq=False)
class ClientQuery:
    """A query that has been sent to the other replicas.

    Attributes:
        waiting: The replicas that have not responded yet.
        answers: The responses so far, by ordinal.
    """

    number: int
    waiting: set[int]
    on_complete: Callable[[], None]
    answers: dict[int, Answer] = dataclasses.field(default_factory=dict)


class ClientQueries:
    """Sends queries to peers, and responds to theirs once ``answer_question`` has been set."""

    def __init__(self, membership: Membership, outbox: Outbox) -> None:
        self._membership = membership
        self._outbox = outbox
        self._last_number = 0
        self._queries: dict[int, ClientQuery] = {}
        self.answer_question: Callable[[Question], Answer] | None = None
        self.stream_positions: Callable[[], dict[int, StreamPosition]] = dict

    def start_query(
        self,
        make_request: Callable[[int], Question],
        *,
        on_complete: Callable[[], None],
        now: float,
    ) -> ClientQuery:
        """Send a query, and call ``on_complete`` once all serving replicas have responded.

        ``make_request`` receives the query's ID. The caller must call :meth:`end_query` afterward.
        """
        self._last_number = number = self._last_number + 1
        waiting = self._membership.serving_replicas(now) - {self._membership.ordinal}
        query = self._queries[number] = ClientQuery(number, waiting, on_complete)
        request = make_request(number)
        for ordinal in waiting:
            self._outbox.route_to(ordinal, request, now)
        if not waiting:
            on_complete()
        return query

    def end_query(self, query: ClientQuery) -> None:
        self._queries.pop(query.number, None)

    def handle_request(self, peer: ReplicaPeer, request: Question, now: float) -> None:
        if self.answer_question is None:
            return
        answer = self.answer_question(request)
        if isinstance(answer, NotifierAnswer):
            answer = msgspec.structs.replace(answer, streams=self.stream_positions())
        self._outbox.route_to(peer.ordinal, answer, now)

    def handle_answer(self, peer: ReplicaPeer, answer: Answer) -> None:
        query = self._queries.get(answer.n)
        if query is not None and peer.ordinal in query.waiting:
            query.waiting.remove(peer.ordinal)
            query.answers[peer.ordinal] = answer
            if not query.waiting:
                query.on_complete()
