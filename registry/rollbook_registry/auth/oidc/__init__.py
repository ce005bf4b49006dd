"""Single sign-on with OpenID Connect. Only `settings` is imported unless ``--oidc-issuer`` is set."""
