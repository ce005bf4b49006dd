"""The Nacos gRPC API, used by clients of version 2 and later.

The messages are defined in :mod:`rollbook_common.nacos`, and :mod:`.errors` builds the error responses.
:mod:`.server` assembles the API. :mod:`.stream_table` manages the streams, and the state of each client is
kept in :mod:`.client_state`. A request passes through :mod:`.unary_calls` and :mod:`.request_dispatch` to
:mod:`.instance_handlers` or :mod:`.config_handlers`.
"""
