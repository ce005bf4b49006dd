"""Publishes labeled ConfigMaps as configurations.

``watch`` tracks the ConfigMaps, ``core.config_map_parser`` determines which configurations they define,
``core.competing_config_maps`` decides which ConfigMap can publish each configuration, and ``config_map_sync``
applies the differences to the registry.
"""
