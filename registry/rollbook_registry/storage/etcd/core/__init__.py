"""The formats and decisions of the etcd store. These modules perform no I/O."""
