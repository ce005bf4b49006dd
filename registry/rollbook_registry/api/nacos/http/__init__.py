"""The Nacos HTTP API, versions 1, 2, and 3.

:mod:`.router` authenticates each request and looks up its handler in :mod:`.call_table`. Most handlers serve
several API versions, and :mod:`.response_formats` takes care of the differences in response format.
"""
