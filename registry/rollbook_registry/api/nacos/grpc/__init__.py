"""The Nacos gRPC API, used by clients of version 2 and later.

The messages are defined in :mod:`rollbook_common.nacos`, and :mod:`.errors` builds the error responses.
:mod:`.server` manages the streams and dispatches requests to :mod:`.instance_handlers` and
:mod:`.config_handlers`. The state of each client is kept in :mod:`.client_state`.
"""
