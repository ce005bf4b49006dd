"""Storage for durable records: the data that must survive until someone deletes it.

A store persists opaque keys and values, and reports every commit to a callback known as the sink.
`core.interface` defines this contract. A single registry uses `sqlite`, several replicas share `etcd`, and
`store_factory` chooses between them. Higher layers define the kinds of records, and write them through
`record_service`, whose values pass through `encrypted_store`.
"""
