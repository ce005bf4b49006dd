"""The keys and values of YAML, JSON and properties content, for searching, comparing and promoting them.

`syntax_tree` records where each value is written, and `model` arranges the values by their Spring property
names. `comparison` finds the differences between two such models. `promotion` decides what a selection of
differences should change, has `text_edits` change the text, and verifies the result.
"""
