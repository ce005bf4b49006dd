"""Storage backends for durable records.

A store persists opaque keys and values, and reports every commit to a callback known as the sink. `interface`
defines this contract. A single registry uses `sqlite`, several replicas share `etcd`, and `selection` chooses
between them.
"""
