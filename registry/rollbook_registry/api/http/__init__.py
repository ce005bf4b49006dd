"""The registry's native HTTP API.

Each ``*Api`` class serves a group of routes, and the server combines them into one aiohttp application. The
``@route`` declaration on each handler (see ``api.declarations``) drives parameter parsing, the fast path, and
``/openapi.json``, which keeps the documentation in sync with the code. The docstrings of handlers and of
request and response types appear in ``/openapi.json``, so write them for users of the API.

Handlers receive an ``ApiRequest``, so that the console can call them too.
"""
