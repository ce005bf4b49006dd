"""An xDS server that lets gRPC clients dial ``xds:///orders`` and call the instances directly.

``server`` accepts connections, and ``core.stream`` implements the aggregated discovery service for one
client. ``watches`` connects the streams to the cache that also serves lookups, ``core.endpoints`` turns
instances into weighted endpoints, ``core.routing`` assigns them to xDS clusters, and ``core.messages``
encodes them.

Delta xDS, wildcard subscriptions, xDS for gRPC servers, TLS configuration, retry policies and load reporting
are not supported.

This package is imported only if ``--xds-port`` is set.
"""
