"""Publishes labeled ConfigMaps as configurations.

``watch`` tracks the ConfigMaps, ``config_maps`` determines which configurations they define, ``ownership``
decides which ConfigMap can publish each configuration, and ``publisher`` applies the differences to the
registry.
"""
