"""Settings for the data directory and etcd."""

import dataclasses
from pathlib import Path
from urllib.parse import urlsplit

from rollbook.errors import bad_value
from rollbook_common.settings.declarations import setting
from rollbook_registry.runtime.settings_group import SettingsGroup
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess


@dataclasses.dataclass(frozen=True, kw_only=True)
class StorageSettings(SettingsGroup):
    data_dir: Path = setting(
        Path("rollbook-data"),
        "Directory where the registry stores its data. It is created if it does not exist.",
        danger="Never share a data directory between two registries.",
    )
    store_timeout: float = setting(
        10.0,
        "Timeout for writing a durable record, such as a persistent instance, an override, or service "
        "settings. A write that times out fails with status 503.",
        unit="s",
        minimum=0.1,
        maximum=300.0,
        formula="With etcd, use at least 8s, because etcd takes 5 to 7 seconds to report a lost write.",
    )
    encryption_keys_file: Path | None = setting(
        None,
        "File with the keys that encrypt durable records and exports, one per line, each as printed by "
        "`openssl rand -base64 32`. The first key encrypts, and every key decrypts. To stop encrypting, put "
        "the line `none` first. The file is read at startup.",
        formula="After you change the first key, run `rollbook-records reencrypt` to rewrite the existing "
        "records.",
        danger="Records and backups cannot be recovered without their key.",
    )
    store_moved: bool = setting(
        default=False,
        help="Whether the store is being replaced on purpose, so that the registry serves it even if it "
        "differs from the store of the backups or of the other replicas. The Helm chart sets this for "
        "store.etcd.moved.",
        hidden=True,
    )
    etcd_endpoints: tuple[str, ...] = setting(
        (),
        "Comma-separated URLs of the etcd members in which replicas share their durable records. If empty, "
        "the records are stored in a SQLite database in --data-dir, which works only for a single registry.",
    )
    etcd_prefix: str = setting(
        "/rollbook/",
        "Prefix for all keys that the registry stores in etcd.",
        formula="Use the same prefix for all replicas. If several Rollbook installations share an etcd "
        "cluster, give each its own prefix.",
    )
    etcd_ca_file: Path | None = setting(
        None,
        "PEM file with the CA certificates used to verify etcd. Defaults to the system trust store. The "
        "file is reloaded when it changes.",
    )
    etcd_certificate_file: Path | None = setting(
        None,
        "PEM file with the client certificate that the registry presents to etcd. Requires --etcd-key-file. "
        "The file is reloaded when it changes.",
    )
    etcd_key_file: Path | None = setting(
        None,
        "PEM file with the private key for --etcd-certificate-file. The file is reloaded when it changes.",
    )
    etcd_user: str = setting(
        "",
        "Username for authenticating to etcd. Requires --etcd-password-file. The registry uses etcd's JSON "
        "gateway, which does not accept a client certificate in place of a login.",
        formula="Grant this user read and write access only to the keys under --etcd-prefix.",
    )
    etcd_password_file: Path | None = setting(
        None, "File whose first line is the password for --etcd-user. The file is read at each login."
    )
    etcd_timeout: float = setting(
        2.0,
        "Timeout for connecting to an etcd member and for short requests to it. After a timeout, the "
        "registry tries the next member.",
        unit="s",
        minimum=0.1,
        maximum=60.0,
        formula="Use several times etcd's election timeout, which is 1s by default. The value cannot exceed "
        "--store-timeout.",
        danger="If this is lower than etcd's disk latency under load, the registry abandons healthy members.",
    )
    etcd_look_interval: float = setting(
        5.0,
        "How often the registry checks that the etcd member it watches is still part of a quorum and has "
        "delivered all changes.",
        unit="s",
        minimum=0.1,
        maximum=300.0,
        danger="A replica can miss the writes of other replicas for up to this interval plus --etcd-timeout.",
        hidden=True,
    )
    etcd_start_wait: float = setting(
        10.0,
        "How long the registry waits for etcd at startup. After that, it starts from its local copy of the "
        "durable records, if it has one, and rejects durable writes with status 503 until etcd is "
        "available. A registry without a copy waits up to three times as long while records keep arriving.",
        unit="s",
        minimum=0.0,
        maximum=3600.0,
    )
    etcd_maintenance: bool = setting(
        default=False,
        help="Whether the registry keeps etcd below its space quota by compacting it, defragmenting one "
        "member at a time, and disarming NOSPACE alarms. The Helm chart enables this for its bundled etcd.",
        formula="List every member in --etcd-endpoints. If etcd requires a login, --etcd-user needs the root "
        "role.",
        danger="Enable this only if Rollbook is the only user of the etcd cluster. Compaction discards the "
        "history of all keys, including those outside --etcd-prefix.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.etcd_endpoints:
            self._check_order("etcd_timeout", "store_timeout", may_be_equal=True)
        for url in self.etcd_endpoints:
            try:
                found = urlsplit(url)
                is_valid = found.scheme in {"http", "https"} and found.hostname and found.port
            except ValueError:
                is_valid = False
            if not is_valid or found.path or found.query or found.username is not None:
                raise bad_value(
                    "--etcd-endpoints",
                    url,
                    "a comma-separated list of URLs in the form http://HOST:PORT or https://HOST:PORT",
                )
        if not self.etcd_prefix.startswith("/") or not self.etcd_prefix.endswith("/"):
            raise bad_value("--etcd-prefix", self.etcd_prefix, "a string that starts and ends with '/'")
        if (self.etcd_certificate_file is None) != (self.etcd_key_file is None):
            raise bad_value(
                "--etcd-key-file",
                str(self.etcd_key_file or ""),
                "a file path if --etcd-certificate-file is set, and empty otherwise",
            )
        if bool(self.etcd_user) != (self.etcd_password_file is not None):
            raise bad_value(
                "--etcd-password-file",
                str(self.etcd_password_file or ""),
                "a file path if --etcd-user is set, and empty otherwise",
            )

    @property
    def etcd_access(self) -> EtcdAccess:
        return EtcdAccess(
            endpoints=self.etcd_endpoints,
            ca_file=self.etcd_ca_file,
            certificate_file=self.etcd_certificate_file,
            key_file=self.etcd_key_file,
            user=self.etcd_user,
            password_file=self.etcd_password_file,
        )
