"""Authentication and authorization.

`authenticator` turns a credential into a `ClientIdentity` for every API. The credential is either a
Kubernetes service account token (`service_account_tokens`) or a password or login token (`logins`). When it
expires or is revoked, `revocation` closes the connections that depend on it.

`core.permissions` has the fixed rules for service discovery. `core.config_access` and `core.service_roles`
apply role-based access control to configurations and services. See docs/guides/access-control.md.
"""
