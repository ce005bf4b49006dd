"""Leases, entries, services, records, and events, and the rules that apply to them."""
