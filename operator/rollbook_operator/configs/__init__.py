"""Publishes labeled ConfigMaps as configurations.

``watch`` tracks the ConfigMaps, ``core.config_maps`` determines which configurations they define,
``core.ownership`` decides which ConfigMap can publish each configuration, and ``publisher`` applies the
differences to the registry.
"""
