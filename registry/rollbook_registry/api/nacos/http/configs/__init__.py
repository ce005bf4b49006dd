"""The configuration endpoints of the Nacos HTTP API.

:mod:`.call_table` defines the routes. The handlers are thin adapters over
:class:`~rollbook_registry.configs.config_center.ConfigCenter`, so Nacos clients and native clients see
the same configurations and are subject to the same access control.
"""
