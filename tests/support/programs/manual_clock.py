"""A replacement for the clocks that components accept as arguments."""


class ManualClock:
    """A clock that advances only when a test sets ``now``."""

    def __init__(self, now=1000.0):
        self.now = now

    def __call__(self):
        return self.now
