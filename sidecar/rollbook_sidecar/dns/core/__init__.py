"""DNS names and messages, without any I/O."""
