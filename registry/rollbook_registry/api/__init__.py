"""The registry's client-facing APIs.

``http`` is the native HTTP API, ``sessions`` is the WebSocket protocol that sidecars, the SDK, and the
operator use, and ``nacos`` implements the Nacos protocols. All three operate on the same catalog and
configurations, so a change made through one API is visible through the others. They do not import each
other. The code that they share is in ``declarations`` and ``serving``.
"""
