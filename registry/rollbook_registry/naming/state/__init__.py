"""The catalog's indexes, and the primitive operations from which its commands are built.

These classes keep leases, entry groups, and instance lists consistent. The commands decide which changes are
allowed. A few dictionaries are public, so that hot paths can use them without a method call.
"""
