"""The ``rollbook migration status`` command, which reports whether Nacos can be switched off.

:mod:`.comparison` reads Nacos with the bridge's client and compares it with Rollbook, with the help of
:mod:`.clients`, :mod:`.configs` and :mod:`.accounts`. :mod:`.command` prints the :mod:`.report`. A failed
request never aborts the comparison or passes for an empty result. It becomes an ``unchecked`` finding.
"""
