import dataclasses
import functools
import os
import re
from pathlib import Path

from rollbook.errors import bad_value, missing_value
from rollbook.model.identifiers import check_namespace
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.nacos.namespace_aliases import NamespaceAlias, parse_aliases
from rollbook_common.settings.declarations import setting
from rollbook_registry.auth.core.identity import PrivilegedAccounts
from rollbook_registry.runtime.settings_group import SettingsGroup

_ACCOUNT_PATTERN = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9.-]{1,253}")


@dataclasses.dataclass(frozen=True, kw_only=True)
class AuthSettings(SettingsGroup):
    auth: str = setting(
        "auto",
        "Authentication mode. With 'kubernetes', writes require a service account token or a login. With "
        "'users', both reads and writes require a login with a Nacos-compatible user account. 'none' "
        "disables authentication. 'auto' selects 'kubernetes' inside a Kubernetes cluster and 'none' "
        "elsewhere.",
        choices=("auto", "kubernetes", "users", "none"),
        danger="With 'none', any client can modify the catalog.",
    )
    operator_account: str = setting(
        "",
        "Service account of the operator, as NAMESPACE/NAME. This account can register any pod.",
        danger="Anyone with a token for this account can modify the entire catalog.",
    )
    bridge_account: str = setting(
        "",
        "Service account of the bridge, as NAMESPACE/NAME. This account can read all services, register "
        "instances that belong to no pod in services that --kubernetes-namespaces does not reserve, and "
        "change Dubbo's service name mappings (the configuration group 'mapping').",
    )
    bridge_config_namespaces: tuple[str, ...] = setting(
        (), "Comma-separated Rollbook namespaces whose configurations the bridge can read and change."
    )
    kubernetes_namespaces: tuple[str, ...] = setting(
        (),
        "Comma-separated rules that control which services the pods of each Kubernetes namespace can "
        "register in. Each rule has the form KUBERNETES=NAMESPACE/SERVICE. Use '*' as a wildcard, as in "
        "'orders-*', and '.' for the name of the pod's Kubernetes namespace. Without rules, any pod can "
        "register in any service. With rules, anything that no rule allows is denied.",
        formula="For example, 'shop=public/orders-*,*=./*' lets pods in the Kubernetes namespace shop "
        "register services that start with 'orders-' in the Rollbook namespace public. It also lets every "
        "pod register in the Rollbook namespace named after its Kubernetes namespace.",
    )
    nacos_namespace_aliases: tuple[str, ...] = setting(
        (),
        "Comma-separated aliases of Nacos namespaces. The registry accepts writes to the target of an "
        "alias, even if that namespace has no records yet.",
        formula="Use the same value as the webhook's --nacos-namespace-aliases.",
    )
    audience: str = setting(
        "rollbook",
        "Audience that service account tokens must be issued for.",
        formula="Use the same value as the webhook's --audience.",
        danger="If you use one of the API server's own audiences, the registry accepts the default token of "
        "every pod.",
    )
    administrator_accounts: tuple[str, ...] = setting(
        (),
        "Comma-separated service accounts with administrator permissions, each as NAMESPACE/NAME. "
        "Administrators can write durable records, such as persistent instances, overrides, and service "
        "settings, and can register instances on behalf of any client.",
        danger="Each of these accounts can take any instance offline.",
    )
    nacos_auth: bool = setting(
        default=False,
        help="Whether Nacos clients must log in. If false, they can modify instances anonymously, except "
        "for instances that belong to a pod. With --auth kubernetes, users can log in either way.",
        danger="If false, any client can register and modify instances that do not belong to a pod. Even if "
        "true, the native API still allows this under --auth none. Use --auth users to require a login for "
        "both APIs.",
    )
    service_roles: bool | None = setting(
        default=None,
        help="Whether roles control access to services. If true, users and anonymous clients can read and "
        "change only the services that their roles cover. Pods, the operator, and administrators keep their "
        "access. Defaults to true if logins are required (--auth users or --nacos-auth true).",
        danger="If false, every user can read and change all services, regardless of their roles.",
    )
    nacos_token_ttl: float = setting(
        18000.0,
        "Lifetime of the token issued when a user logs in. Changing the password or deleting the user "
        "revokes the token.",
        unit="s",
        minimum=10.0,
        maximum=31_536_000.0,
        formula="Clients log in again after 90% of the lifetime has passed. A registry without etcd asks "
        "them to log in every 30 seconds until its first restart, or always if its data is in an emptyDir.",
        danger="A stolen token can be used until it expires. A Nacos gRPC connection that has registered an "
        "instance stays open even longer, until the token is revoked.",
    )
    nacos_login_failures: int = setting(
        10,
        "Maximum number of distinct wrong passwords per minute for one user from one IP address. The limit "
        "across all users from that address is ten times higher. Further attempts fail with status 429, "
        "unless the same password has already succeeded from that address.",
        minimum=1,
        maximum=10_000,
        danger="Clients that share an IP address, for example behind a load balancer or a node's NAT, are "
        "locked out together.",
    )
    nacos_admin_password_file: Path | None = setting(
        None,
        "File with the initial password for the administrator 'nacos', who is created at startup if no "
        "administrator exists. After that, the file has no effect, except that the registry logs a warning "
        "if the administrator's password differs from it.",
        danger="If you enable --nacos-auth without this file, the first client to call POST "
        "/nacos/v1/auth/users/admin creates the administrator and chooses the password.",
    )
    anonymous_configs: str = setting(
        "none",
        "Access to configurations granted to unauthenticated clients: 'none', 'read', or 'write'. If you "
        "use --auth none without --nacos-auth, every client can write configurations regardless of this "
        "setting.",
        choices=("none", "read", "write"),
        danger="Configurations often contain passwords, and 'read' exposes them to every client on the "
        "network.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_accounts()
        if not self.audience:
            raise missing_value("--audience", "the audience of the clients' service account tokens")
        _ = self.namespace_rules, self.namespace_aliases  # raises an error if one of them is invalid
        if self.service_roles and not self.needs_identity and not self.needs_login:
            raise bad_value(
                "--service-roles", "true", "false while authentication is off (see --auth and --nacos-auth)"
            )

    def _check_accounts(self) -> None:
        for flag, account in (
            ("--operator-account", self.operator_account),
            ("--bridge-account", self.bridge_account),
        ):
            if account and not _ACCOUNT_PATTERN.fullmatch(account):
                raise bad_value(flag, account, "a service account in the form NAMESPACE/NAME")
        for namespace in self.bridge_config_namespaces:
            check_namespace(namespace, "--bridge-config-namespaces")
        for account in self.administrator_accounts:
            if not _ACCOUNT_PATTERN.fullmatch(account):
                raise bad_value(
                    "--administrator-accounts",
                    account,
                    "a comma-separated list of service accounts in the form NAMESPACE/NAME",
                )

    @property
    def needs_identity(self) -> bool:
        if self.auth == "auto":
            return "KUBERNETES_SERVICE_HOST" in os.environ
        return self.auth in {"kubernetes", "users"}

    @property
    def needs_login(self) -> bool:
        return self.nacos_auth or self.auth == "users"

    @property
    def has_service_accounts(self) -> bool:
        return self.needs_identity and self.auth != "users"

    @property
    def enforces_service_roles(self) -> bool:
        return self.needs_login if self.service_roles is None else self.service_roles

    @property
    def accepts_users(self) -> bool:
        """Whether users can exist and log in, which lets clients get ready before logins are required."""
        return self.needs_login or self.needs_identity

    @property
    def privileged_accounts(self) -> PrivilegedAccounts:
        return PrivilegedAccounts(
            self.operator_account, frozenset(self.administrator_accounts), self.bridge_account
        )

    @functools.cached_property
    def namespace_aliases(self) -> tuple[NamespaceAlias, ...]:
        return parse_aliases(self.nacos_namespace_aliases, "--nacos-namespace-aliases")

    @functools.cached_property
    def namespace_rules(self) -> NamespaceRules:
        return NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")
