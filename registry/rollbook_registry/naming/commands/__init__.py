"""The commands that change the catalog, grouped by subject.

A command validates its input, changes the state, and ends with ``LeaseTable.commit_command``. Methods that do
not commit are steps that other commands share, except for the fast paths in ``registration_fast_path.py``
that publish their own results.
"""
