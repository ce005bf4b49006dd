"""A deterministic simulation of replicas, their network and their clients. A seed determines the run.

The replicas are real (catalog, Distro core, expiry, self-preservation, views). Time, network and faults are
simulated. ``python -m simulation SEED --trace`` (with ``tests/simulation`` on the path) repeats a run.

In each run, clients move between two, three or five replicas and pods terminate while a fault plan injects
failures. These include dropped, delayed and duplicated messages, broken links, killed and stalled processes,
stale and empty disks, and clock drift. ``observer.py`` checks the invariants. ``mutations.py`` tests the
simulator itself: each mutation disables one protocol rule and must violate an invariant.
"""

from simulation.run import Result, simulate

__all__ = ["Result", "simulate"]
