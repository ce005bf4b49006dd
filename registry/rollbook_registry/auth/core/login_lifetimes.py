"""How long each kind of login lasts, in seconds.

A login token expires after ``--nacos-token-ttl``, unless a constant in this module sets a shorter limit. The
response to a Nacos client's login also contains a ``tokenTtl``, which tells the client when to log in again.
That can be long before the token expires.
"""

from typing import Final

MAX_SESSION_AGE: Final = 12 * 3600
"""The maximum lifetime of a console session, even if the token in its cookie remains valid for longer."""

COMMAND_LINE_TOKEN_TTL: Final = 3600
"""The lifetime of a token that the console issues for the CLI. It also expires with the console session."""

POD_LOGIN_TTL: Final = 18000
"""The ``tokenTtl`` for a client that its relay has already identified. The value is the Nacos default."""

PLACEHOLDER_TTL: Final = 11
"""The ``tokenTtl`` of the placeholder token, which replaces a failed login while logins are optional.

Most Nacos SDKs ignore a 403 and log in again only when ``tokenTtl`` runs out, so this is how long they take
to notice that their user has been created. With 10 or less, the Python SDKs would log in before every
request.
"""

UNPROVEN_KEY_TTL: Final = 30
"""The ``tokenTtl`` reported to Nacos clients while a restart might lose the signing key."""
