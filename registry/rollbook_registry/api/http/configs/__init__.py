"""The configuration routes of the native HTTP API.

`read_and_publish` reads and writes configurations, `history_and_gray_releases` covers history and gray
releases, `proposals` covers changes that await review, and `clients` reports which version each client has.
`parameters_and_etags` contains their shared helpers. These modules translate between HTTP and `ConfigCenter`,
which also serves sessions and the Nacos API.
"""
