"""Sessions: long-lived WebSocket connections that carry registrations, heartbeats, and subscriptions.

``connections`` manages the sockets, backpressure, and timeouts. ``core.message_handlers`` and
``core.config_subscriptions`` handle the messages of one session without performing I/O, and
``config_read_queue`` batches the store reads that configuration subscriptions require. The messages are
defined in :mod:`rollbook.protocol`.
"""
