"""Authentication and authorization.

Authentication turns a credential into a `ClientIdentity`. The credential is either a Kubernetes service
account token (`service_account_tokens`) or a user's password or login token (`logins`), and
`authenticator_factory` chooses the method according to ``--auth``.

`core.permissions` has the fixed rules for service discovery. `core.config_access` and `core.service_roles`
apply role-based access control to configurations and services. See docs/guides/access-control.md.
"""
