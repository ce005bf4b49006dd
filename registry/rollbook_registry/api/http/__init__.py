"""The registry's native HTTP API.

Each ``*Api`` class declares a group of routes, and the server combines them into one aiohttp application. A
single declaration (see `route_types`) drives parameter parsing, the fast path, and ``/openapi.json``, which
keeps the documentation in sync with the code. The docstrings of handlers and of request and response types
appear in ``/openapi.json``, so write them for users of the API.

Handlers receive an `api_request.ApiRequest`, so that the console can call them too. The `middleware` module
provides the authentication and error handling that this API shares with the Nacos HTTP API and the console.
"""
