"""Declarations of the registry's settings, with their defaults, bounds, and descriptions.

The descriptions appear in ``--help`` and in ``docs/reference/settings.md``. Readers look settings up one at a
time, so each description must make sense without its neighbors. ``formula`` gives tuning advice, and
``danger`` warns about the effects of a poor choice. Validation that involves several settings is in
``settings.py``.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from rollbook.model.records import MAX_CHECK_INTERVAL, MAX_CHECK_THRESHOLD, MIN_CHECK_INTERVAL
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.toml_values import TomlForm, format_list
from rollbook_registry.replication.core.peer_addresses import MAX_REPLICAS


@dataclasses.dataclass(frozen=True, kw_only=True)
class RegistryFlags:
    # --- storage -------------------------------------------------------------------------------------

    data_dir: Path = setting(
        Path("rollbook-data"),
        "Directory where the registry stores its data. It is created if it does not exist.",
        danger="Never share a data directory between two registries.",
    )
    snapshot_interval: float = setting(
        30.0,
        "Maximum time between snapshots of the ephemeral instances, which the registry loads when it "
        "restarts. Removals are journaled immediately.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Keep this at or below --remove-after, because a restarted registry does not know about "
        "registrations made after the last snapshot. Small snapshots are saved more often: the registry "
        "waits 50 times as long as the last snapshot took, but at least 1s.",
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
    records_moved_notice: str = setting(
        "",
        "If set, a registry without --etcd-endpoints refuses to start and logs this text. The Helm chart "
        "sets it for a registry that has no persistent volume and whose durable records are in etcd.",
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

    # --- ports and TLS -------------------------------------------------------------------------------

    host: str = setting(
        "127.0.0.1",
        "Address to listen on.",
        danger="On a non-loopback address, any client that can reach the registry can read its catalog, "
        "unless you use --auth users.",
    )
    allowed_hosts: tuple[str, ...] = setting(
        (),
        "Comma-separated hostnames that a registry listening on loopback accepts in the Host header, such "
        "as the name of a local reverse proxy. IP addresses, localhost, names without a dot, and the "
        "machine's own hostname are always accepted.",
        danger="A website served under one of these names can read all instance lists through a browser on "
        "this machine.",
    )
    http_port: int = setting(
        8848, "Port for the HTTP API. Use 0 to pick a free port.", minimum=0, maximum=65535
    )
    session_port: int = setting(
        7848,
        "Port for sessions (the WebSocket connections of sidecars and SDK clients) and for replication. Use "
        "0 to pick a free port.",
        minimum=0,
        maximum=65535,
    )
    grpc_port: int = setting(
        9848,
        "Port for the Nacos gRPC API. Use 0 to pick a free port.",
        minimum=0,
        maximum=65535,
        formula="Set this to --http-port plus 1000, because Nacos clients derive the gRPC port from the "
        "HTTP port.",
    )
    tls_certificate_file: Path | None = setting(
        None,
        "PEM file with the registry's certificate, followed by any intermediate certificates. Enables TLS "
        "on all TCP ports and between replicas. Requires --tls-key-file. The file is reloaded when it "
        "changes, and new connections use the new certificate.",
        formula="The certificate must cover the hostnames that clients connect to. It does not need to "
        "cover the names of individual replicas.",
        danger="TLS adds about 30 KiB of memory per connection.",
    )
    tls_key_file: Path | None = setting(
        None,
        "PEM file with the unencrypted private key for --tls-certificate-file. The file is reloaded when it "
        "changes.",
    )
    tls_required: bool = setting(
        default=True,
        help="Whether to reject plaintext connections (400 tls_required) when a TLS certificate is "
        "configured. If false, each port accepts both TLS and plaintext, which is useful while you migrate "
        "clients to TLS.",
        danger="If false, an attacker on the network can read and modify plaintext traffic, and can "
        "downgrade connections between replicas to plaintext.",
    )

    # --- Nacos ---------------------------------------------------------------------------------------

    nacos: bool = setting(
        default=True,
        help="Whether to serve Nacos clients over HTTP, gRPC, and UDP. To disable only one API, use "
        "--nacos-http or --nacos-grpc.",
        danger="Without --nacos-auth, any client can register instances that do not belong to a pod, except "
        "in services that --kubernetes-namespaces restricts.",
    )
    nacos_grpc: bool = setting(default=True, help="Whether to serve the Nacos gRPC API on --grpc-port.")
    nacos_detect_after: float = setting(
        10.0,
        "How long a Nacos gRPC client can be idle before the registry pings it.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Use more than 5s, which is how often the clients send their own pings, and less than "
        "--unhealthy-after, so that idle clients stay healthy.",
    )
    nacos_detect_timeout: float = setting(
        5.0,
        "How long the registry waits for an idle Nacos gRPC client to respond to a ping. After a timeout, "
        "it closes the connection, and the client's instances expire unless the client reconnects.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
    )
    nacos_reconnection: float = setting(
        30.0,
        "Extra time before the instances of Nacos gRPC clients expire after the registry has restarted, "
        "stalled, or closed their connections. Some clients reconnect immediately but take longer to "
        "register their instances again.",
        unit="s",
        minimum=0.0,
        maximum=3600.0,
        formula="The default allows enough time for nacos-sdk-python. The Java and Go clients need only 3s.",
        danger="Instances that failed at the same time as the registry also stay registered for this extra "
        "time.",
    )
    max_nacos_connections: int = setting(
        10_000,
        "Maximum number of connections from Nacos gRPC clients.",
        minimum=1,
        maximum=1_000_000,
        formula="Each connection uses about 25 KiB of memory. A Java client opens one connection for "
        "service discovery.",
    )
    nacos_http: bool = setting(
        default=True,
        help="Whether to serve the Nacos HTTP API under /nacos on --http-port, and to push changes to Nacos "
        "1.x clients over UDP.",
        danger="Without --nacos-auth, any client can register instances that do not belong to a pod.",
    )
    max_nacos_updates: int = setting(
        10_000,
        "Maximum number of overrides created by updating an instance's weight, metadata, or enabled flag "
        "through the Nacos API. Each such override is deleted one minute after its instance is removed.",
        minimum=0,
        maximum=1_000_000,
        formula="Set this to the number of instances that Nacos clients register.",
        danger="Each override is a durable record, and any client that can register instances can create "
        "them.",
    )

    # --- replicas ------------------------------------------------------------------------------------

    peers: str = setting(
        "",
        "Session addresses of all replicas, including this one. Use either comma-separated "
        "ORDINAL=HOST:PORT pairs, or a pattern such as rollbook-{ordinal}.peers:7848 together with "
        "--replicas. Leave empty to run a single registry.",
        danger="Use the same value on all replicas. Otherwise they disagree about what constitutes a quorum.",
        toml=TomlForm(format_list, 'a string, an array of strings, or a table such as {0 = "HOST:PORT"}'),
    )
    replicas: int = setting(
        1,
        "Number of replicas. Used only when --peers is a pattern.",
        minimum=1,
        maximum=MAX_REPLICAS,
        formula="Use an odd number. Four replicas tolerate no more failures than three.",
    )
    ordinal: int = setting(
        -1,
        "Zero-based index of this replica in --peers. If -1, the index is taken from the end of the "
        "hostname, as in a StatefulSet.",
        minimum=-1,
        maximum=9999,
        danger="Each replica needs a unique ordinal. A second process with the same ordinal is rejected.",
    )
    peer_secret_file: Path | None = setting(
        None,
        "File with the shared secrets that replicas use to authenticate each other, one per line and at "
        "least 16 bytes each. A replica authenticates with the first secret and accepts any of them, which "
        "lets you rotate secrets without downtime.",
        danger="Anyone who knows one of these secrets can modify the entire catalog.",
    )
    peer_ping: float = setting(
        0.5, "How often replicas ping each other.", unit="s", minimum=0.05, maximum=60.0
    )
    peer_timeout: float = setting(
        2.0,
        "How long a replica can go without sending a ping before its peers consider it lost. The peers then "
        "keep its leases in their last known state and take over the heartbeats of its plain HTTP clients.",
        unit="s",
        minimum=0.2,
        maximum=600.0,
        formula="Use four times --peer-ping, so that a single lost packet has no effect.",
        also="--peer-lost-after",
    )
    orphan_ttl: float = setting(
        60.0,
        "How long the instances of a lost replica's clients stay registered if those clients do not "
        "reconnect to another replica.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Use more than 50s, which is how long the Nacos 1.x Java client waits for an unresponsive "
        "replica.",
        also="--orphans-hidden-after",
    )
    isolation_timeout: float = setting(
        6.0,
        "How long a replica can be without a quorum before it tells its sessions to reconnect to another "
        "replica.",
        unit="s",
        minimum=0.5,
        maximum=3600.0,
        formula="Keep the sum of this timeout, --peer-timeout, and --heartbeat-interval below "
        "--unhealthy-after. Otherwise a replica marks clients that have failed over as unhealthy before it "
        "notices that it is isolated.",
        also="--cut-off-after",
    )
    snapshot_after: float = setting(
        5.0,
        "How long a starting replica waits for a ready peer before it falls back to the snapshot on its own "
        "disk.",
        unit="s",
        minimum=0.1,
        maximum=600.0,
    )
    digest_interval: float = setting(
        5.0,
        "How often replicas compare digests of their catalogs to detect divergence.",
        unit="s",
        minimum=0.5,
        maximum=3600.0,
    )
    pull_retry: float = setting(
        2.0,
        "How long a replica waits for data that it has requested from a peer before it repeats the request.",
        unit="s",
        minimum=0.1,
        maximum=60.0,
    )
    pull_tries: int = setting(
        3,
        "Number of times that a replica requests missing data from one peer before it tries a different "
        "peer.",
        minimum=1,
        maximum=100,
    )
    replication_log_writes: int = setting(
        8192,
        "Maximum number of recent writes kept in the replication log for each replica. A peer that falls "
        "further behind receives a full copy of the catalog.",
        minimum=16,
        maximum=1_000_000,
    )
    replication_log_bytes: int = setting(
        4 * 1024 * 1024,
        "Maximum size of the recent writes kept in the replication log for each replica.",
        unit="bytes",
        minimum=64 * 1024,
        maximum=1024 * 1024 * 1024,
    )
    replication_part_bytes: int = setting(
        256 * 1024,
        "Maximum size of each message when a full copy of the catalog is sent to another replica.",
        unit="bytes",
        minimum=4096,
        maximum=4 * 1024 * 1024,
    )
    replication_part_entries: int = setting(
        500,
        "Maximum number of instances in each message when a full copy of the catalog is sent to another "
        "replica.",
        minimum=10,
        maximum=10_000,
        formula="Each instance blocks the receiver's event loop for about 50 microseconds.",
    )
    max_peer_unsent: int = setting(
        16 * 1024 * 1024,
        "Maximum amount of unsent data buffered for one peer replica. If the buffer overflows, the "
        "connection is closed, and the peer catches up after it reconnects.",
        unit="bytes",
        minimum=1024 * 1024,
        maximum=1024 * 1024 * 1024,
        formula="Use four times --replication-log-bytes. A peer that is further behind needs a full copy of "
        "the catalog anyway.",
    )

    # --- authentication ------------------------------------------------------------------------------

    auth: str = setting(
        "auto",
        "Authentication mode. With 'kubernetes', writes require a service account token. With 'users', both "
        "reads and writes require a login with a Nacos-compatible user account. 'none' disables "
        "authentication. 'auto' selects 'kubernetes' inside a Kubernetes cluster and 'none' elsewhere.",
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
        "for instances that belong to a pod.",
        danger="If false, any client can register and modify instances that do not belong to a pod. Even if "
        "true, the native API still allows this under --auth none. Use --auth users to require a login for "
        "both APIs.",
    )
    service_roles: bool = setting(
        default=False,
        help="Whether roles control access to services. If true, users and anonymous clients can read and "
        "change only the services that their roles cover. Pods, the operator, and administrators keep their "
        "access.",
        danger="If false, every user can read and change all services, regardless of their roles. Assign "
        "roles before you turn this on.",
    )
    nacos_token_ttl: float = setting(
        18000.0,
        "Lifetime of the token issued when a user logs in. Changing the password or deleting the user "
        "revokes the token immediately.",
        unit="s",
        minimum=10.0,
        maximum=31_536_000.0,
        formula="Clients log in again after 90% of the lifetime has passed.",
        danger="A stolen token can be used until it expires.",
    )
    nacos_login_failures: int = setting(
        10,
        "Maximum failed logins per minute for one user from one IP address. The limit across all users from "
        "that address is ten times higher. Further attempts fail with status 429, even if the password is "
        "correct.",
        minimum=1,
        maximum=10_000,
        danger="Clients that share an IP address, for example behind a load balancer or a node's NAT, are "
        "locked out together.",
    )
    nacos_admin_password_file: Path | None = setting(
        None,
        "File with the initial password for the administrator 'nacos', who is created at startup if no "
        "users exist. Once users exist, the file has no effect, except that the registry logs a warning if "
        "the administrator's password differs from it.",
        danger="If you enable --nacos-auth without this file, the first client to call POST "
        "/nacos/v1/auth/users/admin creates the administrator and chooses the password.",
    )

    # --- configurations ------------------------------------------------------------------------------

    configs: bool = setting(
        default=True,
        help="Whether to serve configurations through the HTTP API, sessions, and the Nacos APIs.",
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
    max_configs: int = setting(20_000, "Maximum number of configurations.", minimum=0, maximum=1_000_000)
    max_config_bytes: int = setting(
        512 * 1024 * 1024,
        "Maximum total size of all configurations, including their history. Each version counts as at least "
        "1 KiB. The registry keeps this data in memory.",
        unit="bytes",
        minimum=0,
        maximum=2**40,
        formula="With etcd, keep this below half of etcd's --quota-backend-bytes, which is 2 GiB by default.",
    )

    # --- expiry --------------------------------------------------------------------------------------

    heartbeat_interval: float = setting(
        5.0,
        "How often the registry asks clients to send heartbeats.",
        unit="s",
        minimum=0.05,
        maximum=3600.0,
        formula="Use at most one third of --unhealthy-after. The registry receives one heartbeat per client "
        "in each interval, so a shorter interval increases its load.",
        also="--beat-interval",
    )
    unhealthy_after: float = setting(
        15.0,
        "Time without a heartbeat after which an instance is marked unhealthy and stops receiving traffic.",
        unit="s",
        minimum=0.1,
        maximum=86400.0,
        formula="Use three times --heartbeat-interval, which tolerates two lost heartbeats.",
        danger="If this is less than twice --heartbeat-interval, a single late heartbeat makes an instance "
        "unhealthy.",
    )
    remove_after: float = setting(
        30.0,
        "Time without a heartbeat after which an instance is removed. This is also the duration of the "
        "initial sync after the registry starts.",
        unit="s",
        minimum=0.2,
        maximum=86400.0,
        formula="Use twice --unhealthy-after, and more than clients need to reconnect after a registry "
        "restart.",
        danger="If this is shorter than the time that clients need to reconnect, a broken connection causes "
        "their instances to be removed.",
    )
    operator_remove_after: float = setting(
        600.0,
        "Time without a heartbeat from the operator after which instances registered only by the operator "
        "are removed.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Allow for the longest expected operator outage, such as an upgrade, a node failure, or a "
        "slow image pull.",
        danger="If the operator is down for longer, all pods without a sidecar are removed at the same time.",
    )
    empty_service_after: float = setting(
        60.0,
        "How long a service remains in the catalog after its last instance is removed.",
        unit="s",
        minimum=0.0,
    )
    outage_retention: float = setting(
        86400.0,
        "How long a service that lost its last instance unexpectedly is reported as down, unless it recovers "
        "or the outage is dismissed. A service that has subscribers is reported for as long as it has them.",
        unit="s",
        minimum=0.0,
        maximum=30 * 86400.0,
    )
    expiry_tick: float = setting(
        0.25,
        "How often the registry checks for missed heartbeats. This determines the precision of all expiry "
        "timeouts.",
        unit="s",
        minimum=0.01,
        maximum=1.0,
        formula="Use at most one twentieth of --unhealthy-after.",
    )
    self_preservation_share: float = setting(
        0.15,
        "Maximum fraction of leases that can expire in one self-preservation window. Any other overdue "
        "leases are kept until a later window. Set to 1 to disable self-preservation.",
        minimum=0.0,
        maximum=1.0,
        formula="Choose a fraction larger than your largest routine failure, such as the loss of one node "
        "or one zone.",
        danger="With 0, only --self-preservation-floor leases can expire in each window.",
        also="--protection-share",
    )
    self_preservation_floor: int = setting(
        20,
        "Number of leases that can always expire in one self-preservation window, regardless of "
        "--self-preservation-share.",
        minimum=0,
        maximum=1_000_000,
        formula="Set this to the number of pods on your largest node.",
        also="--protection-floor",
    )
    self_preservation_window: float = setting(
        60.0,
        "Length of the window in which self-preservation limits the number of expired leases.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Use at least twice --remove-after, so that a single failure spans at most two windows.",
        also="--protection-window",
    )
    stuck_after: float = setting(
        300.0,
        "How long a pod can be terminating before the /drift endpoint reports it as stuck.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Use more than the longest termination grace period of your pods.",
    )

    # --- catalog limits ------------------------------------------------------------------------------

    max_instances: int = setting(
        200_000,
        "Maximum number of instances in the registry.",
        minimum=1,
        maximum=10_000_000,
        formula="Use twice the expected number, which leaves room to roll out all services at the same time.",
        danger="At the limit, new registrations are rejected. The affected clients log the error and retry.",
    )
    max_services: int = setting(
        50_000,
        "Maximum number of services in the registry, including empty services that have not been removed "
        "yet.",
        minimum=1,
        maximum=10_000_000,
        formula="Use twice the expected number, plus any short-lived services that appear and disappear "
        "within --empty-service-after.",
    )
    max_metadata_bytes: int = setting(
        256 * 1024 * 1024,
        "Maximum memory used by all metadata, counted as the length of the keys and values plus 128 bytes "
        "per pair. A key or value that is not ASCII counts five bytes per character.",
        unit="bytes",
        minimum=1024 * 1024,
        maximum=2**40,
        formula="Use at most a quarter of the memory available to the registry. Snapshots need twice this "
        "much space in --data-dir.",
        danger="Each instance can have 32 KiB of metadata, so without this limit, 100,000 instances could "
        "use more than 3 GiB.",
    )
    ownerless_share: float = setting(
        0.5,
        "Fraction of --max-instances, --max-services, and --max-metadata-bytes available to instances and "
        "services that do not belong to a pod. Applies only if native clients must authenticate but Nacos "
        "clients are anonymous (--auth kubernetes with --nacos-auth false).",
        minimum=0.0,
        maximum=1.0,
        formula="Use 1 if Nacos clients register all your instances.",
        danger="With a high value, anonymous clients can exhaust the limits and prevent pods from "
        "registering.",
    )
    max_events: int = setting(
        50_000,
        "Maximum number of instance events kept in memory for the /events endpoint. At most 200 are kept "
        "per service.",
        minimum=0,
        maximum=1_000_000,
    )

    # --- connections and requests --------------------------------------------------------------------

    max_connections: int = setting(
        15_000,
        "Maximum total number of connections to the HTTP and session ports. Further connections are "
        "rejected with 503 registry_full, except for health probes. Of this total, --max-sessions "
        "connections are reserved for sessions.",
        minimum=2,
        maximum=1_000_000,
        formula="Use --max-sessions plus the number of plain HTTP connections. Stay at least 128 below the "
        "file descriptor limit.",
        danger="Every open connection uses memory, even when it is idle.",
    )
    max_sessions: int = setting(
        10_000,
        "Maximum number of sessions. Further sessions are rejected with 503 registry_full. Plain HTTP "
        "connections cannot use this capacity.",
        minimum=1,
        maximum=1_000_000,
        formula="Allow one session for each sidecar and each process that uses the SDK, including those "
        "that would fail over from another replica.",
        danger="A session with one instance and three subscriptions uses about 11 KiB of memory.",
    )
    max_connections_per_address: int = setting(
        0,
        "Maximum number of connections from one client IP address. Use 0 for no limit.",
        minimum=0,
        maximum=1_000_000,
        formula="Use several times the largest number of client processes that share an IP address.",
        danger="Many clients can share one IP address behind a load balancer or a node's NAT.",
    )
    request_timeout: float = setting(
        10.0,
        "Timeout for receiving a request. It applies separately to the first byte on a new connection, to "
        "the headers, and to the body. After a timeout, the registry responds with 408 too_slow or closes "
        "the connection.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Allow several round trips for your slowest client. A slow client does not delay other "
        "clients.",
    )
    keepalive_timeout: float = setting(
        75.0,
        "How long an HTTP connection can stay idle between requests before the registry closes it.",
        unit="s",
        minimum=0.1,
        maximum=86400.0,
        formula="Use more than the idle timeouts of your clients and proxies, so that they close their "
        "connections first.",
    )
    write_timeout: float = setting(
        30.0,
        "How long a client can stop reading, once all send buffers are full, before the registry resets its "
        "connection. Session clients then reconnect and resume.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Allow enough time to send the largest instance list to your slowest client.",
    )
    ack_timeout: float = setting(
        10.0,
        "How long a session has to acknowledge an instance list or a change. After a timeout, the registry "
        "closes the session with code 4003, and the client reconnects and receives the full list.",
        unit="s",
        minimum=0.1,
        maximum=3600.0,
        formula="Keep this at or below the sidecars' --drain-timeout, because an unresponsive subscriber "
        "delays draining by this long.",
        danger="If this is shorter than the pauses of CPU-starved clients, those clients reconnect "
        "repeatedly.",
    )
    tcp_keepalive: float = setting(
        15.0,
        "How long a connection can be idle before the kernel starts sending TCP keepalive probes. The "
        "connection is closed if the probes go unanswered for the same duration.",
        unit="s",
        minimum=1.0,
        maximum=7200.0,
        formula="Use less than the idle timeout of any firewall or load balancer between the clients and "
        "the registry.",
    )
    max_long_polls: int = setting(
        5_000,
        "Maximum number of concurrent long-polling requests, such as those with the wait parameter.",
        minimum=1,
        maximum=1_000_000,
        formula="Use at most --max-connections minus --max-sessions.",
    )
    max_barriers: int = setting(
        16,
        "Maximum number of concurrent barriers per session. A barrier is a request that waits until all "
        "subscribers have acknowledged a change.",
        minimum=1,
        maximum=10_000,
        formula="A draining sidecar needs one barrier.",
    )
    max_deferred: int = setting(
        100_000,
        "Maximum number of instances queued for registration. An instance is queued when a heartbeat "
        "carries its full description and the registry does not know it yet.",
        minimum=1,
        maximum=10_000_000,
        formula="Use the same value as --max-instances if all clients might register at the same time.",
    )
    max_list_cache: int = setting(
        32 * 1024 * 1024,
        "Maximum memory for the cache of encoded instance lists. The oldest lists are evicted first.",
        unit="bytes",
        minimum=0,
        maximum=2**40,
        formula="Use the total size of all lists that are read over HTTP, counting a list once for each "
        "filter in use.",
        danger="If the cache is too small, each request has to encode its list again, which blocks the "
        "event loop.",
    )

    # --- sessions ------------------------------------------------------------------------------------

    max_subscriptions: int = setting(
        10_000,
        "Maximum number of subscriptions per session or Nacos gRPC connection.",
        minimum=1,
        maximum=1_000_000,
        formula="Use at least the value of the sidecars' --max-services.",
    )
    max_patterns: int = setting(
        100,
        "Maximum number of name patterns that one session or Nacos gRPC connection can subscribe to. Each "
        "matching service counts toward --max-subscriptions.",
        minimum=0,
        maximum=10_000,
    )
    max_entries: int = setting(
        20_000,
        "Maximum number of instances that one session or Nacos gRPC connection can register.",
        minimum=1,
        maximum=1_000_000,
        formula="Allow for all registered pods in the Kubernetes cluster, because the operator registers "
        "them over a single session.",
    )
    idle_timeout: float = setting(
        60.0,
        "Time without any message from a client after which the registry closes its session.",
        unit="s",
        minimum=0.1,
        formula="Use several times the interval at which clients send pings, which is 2s.",
        danger="Clients that do not send pings must send heartbeats more often than this.",
    )

    # --- UDP pushes to Nacos 1.x clients -------------------------------------------------------------

    udp_port: int = setting(
        0,
        "UDP port on which the registry sends pushes to Nacos 1.x clients and receives their "
        "acknowledgments. Use 0 to pick a free port.",
        minimum=0,
        maximum=65535,
        formula="Choose a fixed port if you need to allow it in a firewall.",
    )
    udp_time_to_live: float = setting(
        30.0,
        "How long a Nacos 1.x client receives UDP pushes for a service after it last requested the instance "
        "list.",
        unit="s",
        minimum=1.0,
        maximum=3600.0,
        formula="Use three times the polling interval of the clients, which is 10s for Nacos clients.",
    )
    udp_retry: float = setting(
        1.0,
        "How long the registry waits for a UDP push to be acknowledged before it sends the current instance "
        "list again.",
        unit="s",
        minimum=0.01,
        maximum=60.0,
        formula="Use more than the garbage collection pauses of your clients.",
        danger="If this is shorter than the typical round-trip time, every list is sent several times.",
    )
    udp_tries: int = setting(
        3,
        "Number of consecutive unacknowledged UDP pushes after which the registry stops pushing to a "
        "client. Pushes resume when the client requests the instance list again.",
        minimum=1,
        maximum=100,
    )
    max_udp_subscriptions: int = setting(
        20_000,
        "Maximum total number of UDP subscriptions. Clients beyond this limit see changes only when they "
        "poll.",
        minimum=1,
        maximum=1_000_000,
        formula="Multiply the number of Nacos 1.x clients by the number of services that each one "
        "subscribes to.",
    )
    max_udp_per_address: int = setting(
        1000,
        "Maximum number of UDP subscriptions from one client IP address.",
        minimum=1,
        maximum=1_000_000,
        danger="Many clients can share one IP address behind a node's NAT.",
    )

    # --- health checks of persistent instances -------------------------------------------------------

    check_type: str = setting(
        "tcp",
        "Default health check for persistent instances. 'tcp' opens a connection, 'http' expects a status "
        "from 200 to 399 for GET /, 'https' does the same over TLS, and 'none' assumes that the instance is "
        "alive.",
        choices=("tcp", "http", "https", "none"),
    )
    check_ca_file: Path | None = setting(
        None,
        "PEM file with the CA certificates for 'https' health checks. An instance's certificate must match "
        "the host that the instance was registered with. The file is reloaded when it changes. If unset, "
        "certificates are not verified, as with kubelet probes.",
    )
    check_interval: float = setting(
        5.0,
        "Default interval between health checks of a persistent instance.",
        unit="s",
        minimum=MIN_CHECK_INTERVAL,
        maximum=MAX_CHECK_INTERVAL,
        formula="To keep up even when every check times out, use at least the number of persistent "
        "instances multiplied by --check-timeout and divided by --check-concurrency.",
    )
    check_timeout: float = setting(
        1.0,
        "Timeout for one health check of a persistent instance, including DNS resolution. The value cannot "
        "exceed --check-interval.",
        unit="s",
        minimum=0.01,
        maximum=MAX_CHECK_INTERVAL,
    )
    check_failures: int = setting(
        3,
        "Number of consecutive failed health checks after which a persistent instance is marked unhealthy. "
        "Detection takes up to this many check intervals, plus --check-timeout if the instance does not "
        "respond at all.",
        minimum=1,
        maximum=MAX_CHECK_THRESHOLD,
        danger="With 1, a single lost packet can make an instance unhealthy.",
    )
    check_successes: int = setting(
        1,
        "Number of consecutive successful health checks after which a persistent instance is marked healthy "
        "again.",
        minimum=1,
        maximum=MAX_CHECK_THRESHOLD,
    )
    check_concurrency: int = setting(
        100,
        "Maximum number of concurrent health checks. If every check times out, the registry completes this "
        "many checks per --check-timeout. The remaining checks are delayed, which does not count as a "
        "failure.",
        minimum=1,
        maximum=10_000,
    )
    check_first_rate: float = setting(
        1000.0,
        "Maximum rate at which persistent instances receive their first health check. This spreads out the "
        "load after a restart or a bulk registration.",
        unit="a second",
        minimum=1.0,
    )
    check_allow: tuple[str, ...] = setting(
        (),
        "Comma-separated networks, such as 127.0.0.0/8, that health checks can connect to even though a "
        "larger network is denied. The most specific matching network takes precedence. Loopback addresses "
        "are allowed automatically if --host is a loopback address.",
        danger="Any client that can register persistent instances can make the registry connect to these "
        "networks.",
    )
    check_deny: tuple[str, ...] = setting(
        (),
        "Comma-separated networks that health checks must not connect to. Loopback, link-local, multicast, "
        "and reserved addresses, as well as cloud metadata services, are denied by default.",
    )

    # --- console and process -------------------------------------------------------------------------

    dashboard_links: tuple[str, ...] = setting(
        (),
        "Comma-separated links to show on each service's page in the console, as NAME=URL. The URL can "
        "contain the placeholders {namespace}, {group}, and {service}. Encode a comma in a URL as %2C.",
        formula="For example, use 'Dashboard=https://grafana.example/d/services?var-service={service}' to "
        "link to a Grafana dashboard.",
        toml=TomlForm(format_list, "an array of NAME=URL strings, or a table of URLs without commas"),
    )
    collect_interval: float = setting(
        3600.0,
        "Interval between full garbage collections, which the registry runs when it is mostly idle. Use 0 "
        "to disable them.",
        unit="s",
        minimum=0.0,
        maximum=604_800.0,
        danger="A full collection blocks all requests for up to about 2 ms per 1,000 instances.",
    )
    slow_callback: float = setting(
        0.1,
        "How long a callback can block the event loop before it is reported as slow. Every slow callback is "
        "counted in the metrics, and at most one per minute is logged.",
        unit="s",
        minimum=0.01,
        maximum=60.0,
        also="--slow-step",
    )
    log_level: str = setting("info", "Minimum severity of the messages to log.", choices=LOG_LEVELS)
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)
