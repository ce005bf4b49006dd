"""The client side of a session with a registry.

The protocol logic is separate from I/O, so that it can be tested without a network. :mod:`rollbook.protocol`
defines the messages, :mod:`.core` is the state machine that produces and consumes them, and
:mod:`.connection` runs that state machine over a WebSocket.

The ``*_event_routing`` modules connect the state machine's copies of instance lists and configurations to the
subscription objects that applications use.
"""
