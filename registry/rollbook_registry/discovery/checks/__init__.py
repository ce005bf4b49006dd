"""Health checks that the registry runs itself.

Most instances stay alive through heartbeats. The registry probes the two kinds that cannot: persistent
instances, which have no publisher, and pods without a sidecar while the operator is down.

:mod:`.core.schedule` decides when each instance is checked, :mod:`.probes` performs a single check, and
:mod:`.core.verdict` turns a series of results into a health state. :mod:`.checker` connects the three. The
schedule and the verdict logic do no I/O, so they can be tested without sockets or a real clock.
"""
