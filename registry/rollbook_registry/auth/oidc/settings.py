import dataclasses
import hashlib
import re
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from rollbook.errors import bad_value, missing_value
from rollbook.model.identifiers import is_loopback_host
from rollbook_common.files.text_encoding import read_text
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.toml_values import TomlForm, format_list
from rollbook_registry.auth.core.role_records import check_role_name
from rollbook_registry.auth.core.settings import AuthSettings

CALLBACK_PATH: Final = "/console/login/callback"

SECURE_URL: Final = "an https:// URL (http:// is accepted only for loopback addresses)"


@dataclasses.dataclass(frozen=True, kw_only=True)
class OidcSettings(AuthSettings):
    oidc_issuer: str = setting(
        "",
        "Issuer URL of an OpenID Connect provider. Setting it adds single sign-on to the console's login "
        "page.",
    )
    oidc_client_id: str = setting("", "Client ID of the registry at the OpenID Connect provider.")
    oidc_client_secret_file: Path | None = setting(
        None, "File with the client secret for single sign-on. It is read again for every login."
    )
    oidc_group_roles: tuple[str, ...] = setting(
        (),
        "Comma-separated GROUP=ROLE pairs that give roles to the members of the provider's groups. Repeat a "
        "group to give it several roles, and encode a comma in its name as %2C. People who are in none of "
        "these groups or --oidc-administrator-groups cannot log in.",
        danger="If --service-roles is off, everyone who can log in can change all services, regardless of "
        "their roles.",
        toml=TomlForm(format_list, "an array of GROUP=ROLE strings, or a table of roles by group"),
    )
    oidc_administrator_groups: tuple[str, ...] = setting(
        (),
        "Comma-separated groups of the OpenID Connect provider whose members are administrators. Encode a "
        "comma in a name as %2C.",
    )
    oidc_groups_claim: str = setting(
        "groups",
        "Claim that lists a person's groups, in the ID token or the userinfo response. Use dots to select a "
        "nested claim, as in 'realm_access.roles'.",
    )
    oidc_scopes: tuple[str, ...] = setting(
        (),
        "Comma-separated scopes to request for single sign-on, in addition to 'openid'. By default, the "
        "registry requests 'profile' and 'email', and also 'groups' if the provider advertises it. If the "
        "provider rejects these, the registry tries again with fewer scopes.",
    )
    oidc_ca_file: Path | None = setting(
        None,
        "PEM file with the CAs to trust for the OpenID Connect provider, instead of the system's CAs.",
    )
    oidc_redirect_url: str = setting(
        "",
        f"URL to which the provider returns after a login, as https://HOST{CALLBACK_PATH}. By default, it is "
        "derived from the Host and X-Forwarded-Proto headers, so set it only if your proxy omits them.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.oidc_groups_claim:
            raise missing_value("--oidc-groups-claim", "the name of a claim, such as groups")
        if self.oidc_issuer:
            self._check_oidc_provider()
            self._check_oidc_groups()
        elif self.oidc_client_id or self.oidc_group_roles or self.oidc_administrator_groups:
            raise missing_value("--oidc-issuer", "the provider's URL if other --oidc-* flags are set")

    def _check_oidc_provider(self) -> None:
        if not is_secure_url(self.oidc_issuer) or re.search(r"\?|/\.well-known/", self.oidc_issuer):
            raise bad_value(
                "--oidc-issuer", self.oidc_issuer, f"{SECURE_URL} without a query or /.well-known/"
            )
        if not self.needs_identity:
            raise bad_value("--auth", self.auth, "users or kubernetes if --oidc-issuer is set")
        if not self.oidc_client_id:
            raise missing_value("--oidc-client-id", "the client ID that is registered at the provider")
        url = self.oidc_redirect_url
        if url and not re.fullmatch(rf"https?://[^/?#\s]+{CALLBACK_PATH}", url):
            raise bad_value("--oidc-redirect-url", url, f"a URL of the form https://HOST{CALLBACK_PATH}")
        self.read_oidc_client_secret()
        self.make_oidc_tls_factory()

    def _check_oidc_groups(self) -> None:
        if not self.oidc_roles_by_group and not self.oidc_administrator_groups:
            raise missing_value(
                "--oidc-group-roles",
                "at least one GROUP=ROLE pair unless --oidc-administrator-groups is set",
            )

    @property
    def oidc_roles_by_group(self) -> dict[str, set[str]]:
        roles: dict[str, set[str]] = {}
        for pair in self.oidc_group_roles:
            # LDAP group names contain equals signs, but role names cannot.
            group, _, role = map(str.strip, pair.rpartition("="))
            if not group:
                raise bad_value("--oidc-group-roles", pair, "a comma-separated list of GROUP=ROLE pairs")
            roles.setdefault(unquote(group), set()).add(check_role_name(role, "role in --oidc-group-roles"))
        return roles

    @property
    def oidc_series(self) -> str:
        """A digest of the settings that determine access, or an empty string if single sign-on is off.

        Tokens contain this digest, so changing any of those settings revokes them.
        """
        if not self.oidc_issuer:
            return ""
        groups = sorted(self.oidc_group_roles), sorted(self.oidc_administrator_groups)
        decisive = self.oidc_issuer, self.oidc_client_id, self.oidc_groups_claim, groups
        return hashlib.sha256(repr(decisive).encode()).hexdigest()[:16]

    def read_oidc_client_secret(self) -> str:
        flag, path = "--oidc-client-secret-file", self.oidc_client_secret_file
        accepted = "a readable file that contains the client secret"
        if path is None:
            raise missing_value(flag, accepted)
        try:
            secret = read_text(path).strip()
        except (OSError, ValueError) as error:
            raise bad_value(flag, str(path), f"{accepted} ({error})") from None
        if not secret:
            raise bad_value(flag, str(path), f"{accepted} (the file is empty)")
        return secret

    def make_oidc_tls_factory(self) -> Callable[[], ssl.SSLContext] | None:
        return make_tls_context_factory(str(self.oidc_ca_file or ""), "--oidc-ca-file")


def is_secure_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0 or "@" in parts.netloc or re.search(r"[^!-~]|#", url):
            return False
    except ValueError:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback_host(parts.hostname))
