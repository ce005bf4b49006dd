"""The ``rollbook config`` commands, which read and publish configurations through the HTTP API.

Commands that read a configuration before changing it (``edit``, ``import``, and ``delete`` with a pattern)
make the write conditional on the MD5 hash that they read, so they never overwrite someone else's change to
the content.
"""
