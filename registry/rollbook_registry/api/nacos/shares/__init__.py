"""Gives each instance its share of a Nacos caller's traffic, by shaping the list that the caller receives.

A traffic split divides the calls between subsets. Within a subset, an instance's share is multiplied by one
*factor*, which combines its weight override, its slow start, and the caller's zone. A factor never removes an
instance from a list, and a list whose factors are all equal is left as it is.

`plans` computes the factors, and `planner` keeps them current. Spring callers receive them as
`repeated_entries`, and all other callers as weights (see ``rollbook_common.nacos.split_weights``).
"""
