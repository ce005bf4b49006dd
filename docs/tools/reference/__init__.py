"""Generates the tables of the reference pages from their declarations. Run it with ``make reference``.

A page requests a table with ``<!-- generated: KIND ARGUMENT -->``, and everything up to the next
``<!-- end -->`` is replaced. The tables are committed so that the pages can also be read on GitHub.
"""
