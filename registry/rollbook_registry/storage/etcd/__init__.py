"""The etcd store, which lets several replicas share durable records.

Start with `store`, which ties the other modules together. The registry talks to etcd's JSON gateway over
HTTP, so it needs no gRPC client library.
"""
