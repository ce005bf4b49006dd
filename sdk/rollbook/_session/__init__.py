"""The client side of a session with a registry.

The protocol logic is separate from I/O, so that it can be tested without a network. :mod:`.protocol` defines
the messages, :mod:`.session` is the state machine that produces and consumes them, and :mod:`.connection`
runs that state machine over a WebSocket.

The ``*_view`` modules hold the client's copies of instance lists and configurations. The ``*_table`` modules
connect those copies to the subscription objects that applications use.
"""
