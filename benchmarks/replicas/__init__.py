"""Benchmarks of replication and of durable writes through etcd."""
