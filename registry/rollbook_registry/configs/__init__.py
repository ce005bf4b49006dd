"""The configuration center, which stores configurations and notifies clients when they change.

Configurations are durable records (`core.records`), and every replica keeps all of them in memory
(`core.catalog`). To make a change, `publish_and_rollback` asks `core.write_planner` for the records to write
and commits them with compare-and-swap. Committed changes from any replica then update the catalog, and
`core.subscriptions` notifies each listener of the version that `core.gray_release_matching` selects for it.
`core.delivery_status` tracks whether sidecars have applied the change. `config_center` ties these parts
together and is the entry point for all APIs.
"""
