"""The interface of record stores and the encoding of records. These modules perform no I/O."""
