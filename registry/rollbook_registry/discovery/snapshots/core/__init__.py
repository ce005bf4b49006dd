"""The file formats of snapshots and the journal. These modules perform no I/O."""
