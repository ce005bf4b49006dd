"""The messages of the Nacos gRPC API, for the registry and the bridge. Only their image includes protobuf.

Every message is a JSON document (:mod:`.messages`) inside a protobuf envelope (:mod:`.payload`).
"""
