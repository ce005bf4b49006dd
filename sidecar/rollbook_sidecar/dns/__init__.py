"""The DNS server, which is imported only if ``--dns-port`` is set."""
