"""Code that several Rollbook programs share. It is not part of the public API.

The ``__init__`` modules in this package import nothing. Each program therefore loads only the modules that it
uses, which keeps the sidecar's memory footprint small.
"""
