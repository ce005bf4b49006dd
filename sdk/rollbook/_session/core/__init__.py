"""The state machine of a session, which performs no I/O."""
