"""The state machine of a session, which performs no I/O.

:mod:`.state` holds the lease and composes the other modules. Those modules are independent of each other,
except that they all write to one :mod:`.outbox`.
"""
