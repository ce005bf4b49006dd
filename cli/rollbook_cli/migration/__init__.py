"""The ``rollbook migration status`` command, which reports whether Nacos can be switched off.

:mod:`.nacos_reader` reads Nacos, :mod:`.comparison` compares the result with Rollbook, and :mod:`.command`
prints the :mod:`.report`. A failed request never aborts the comparison or passes for an empty result. It
becomes an ``unchecked`` finding instead.
"""
