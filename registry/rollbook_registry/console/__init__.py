"""The web console, rendered on the server from Jinja2 templates.

Pages read the registry's in-memory state directly, and the ``views`` package turns that state into the values
that templates display. Changes go through the handlers of the native API (see ``api_calls``), so the console
and the API share the same validation and permissions.

Every page works without JavaScript. The scripts in ``static`` add conveniences such as live updates, which
re-fetch the page when the registry reports a change (see ``live_updates``).

There is no build step, and all pages have a strict Content Security Policy.
"""
