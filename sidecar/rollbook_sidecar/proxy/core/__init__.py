"""Routing, header rewriting, and retry budgets. These modules perform no I/O."""
