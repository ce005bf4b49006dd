"""Sessions: long-lived WebSocket connections that carry registrations, heartbeats, and subscriptions.

``connections`` manages the sockets, backpressure, and timeouts. ``core.messages`` and ``core.configs`` handle
the messages of one session without performing I/O, and ``config_requests`` batches the store reads that
configuration subscriptions require. The messages are defined in :mod:`rollbook.protocol`.
"""
