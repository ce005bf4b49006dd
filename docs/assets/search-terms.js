// The theme's search has no settings for synonyms, ranking, or stop words, so this script adapts the messages
// that the theme sends to its search worker. tests/console/test_manual_site.py searches for every term.
{
  // These terms are indexed as part of a section's heading, which ranks above its text. Add a term when readers
  // would type a word that the heading does not contain.
  const TERMS = {
    "concepts/draining.html": ["Zero downtime", "Lossless deployment", "preStop", "SIGTERM"],
    "concepts/failures.html": ["Outage", "Failover", "Fault tolerance"],
    "concepts/failures.html#what-happens-when-a-replica-fails-or-the-network-is-partitioned": ["Split brain"],
    "concepts/failures.html#what-happens-when-too-many-clients-connect-at-once": ["Overload", "Thundering herd"],
    "concepts/load-balancing.html#outlier-ejection-circuit-breaking": ["Circuit breaker"],
    "concepts/load-balancing.html#keep-traffic-in-the-same-zone": ["Zone affinity", "Locality"],
    "concepts/load-balancing.html#warm-up-new-instances-with-slow-start": ["Warmup"],
    "concepts/services.html#heartbeats-and-timeouts": ["TTL", "Keepalive"],
    "concepts/services.html#health-checks": ["Healthcheck"],
    "concepts/namespaces.html": ["Tenant", "Multi-tenancy", "Isolation"],
    "faq.html#do-i-need-mysql-or-another-database": ["PostgreSQL", "Derby"],
    "getting-started/local.html": ["Quickstart", "Quick start", "Tutorial", "Standalone mode"],
    "guides/audit-trail.html": ["Audit log"],
    "guides/backup-and-restore.html#recover-from-the-loss-of-the-release-or-its-data": ["Disaster recovery"],
    "guides/canary-releases.html": ["Grayscale release", "Gray release", "Traffic split"],
    "guides/change-topology.html": ["Scaling", "Scale out", "Scale down"],
    "guides/configuration-files.html#reload-the-application-when-a-configuration-changes": ["Hot reload"],
    "guides/configurations.html": ["Config center"],
    "guides/configurations.html#roll-back-a-configuration": ["Rollback", "Revert", "Version history"],
    "guides/configurations.html#test-a-change-with-a-gray-release-canary": [
      "Beta release", "Beta publish", "Gray release", "Grey release", "Grayscale release", "Greyscale release",
    ],
    "guides/console.html": ["UI", "GUI"],
    "guides/containers.html": ["Docker", "Podman"],
    "guides/high-availability.html": ["Cluster mode", "Clustering", "Raft"],
    "guides/install.html": ["Installation", "Deploy"],
    "guides/manifests.html": ["GitOps"],
    "guides/migrate-from-nacos.html": ["Migration", "Nacos Sync"],
    "guides/monitoring.html": ["Monitoring", "Observability"],
    "guides/monitoring.html#read-the-logs-and-change-the-log-level": ["Logging"],
    "guides/notifications.html": ["Slack", "DingTalk", "WeCom", "Feishu", "Lark"],
    "guides/encryption.html": ["Encryption at rest", "Key rotation"],
    "guides/outside-kubernetes.html": ["Virtual machine (VM)", "Bare metal"],
    "guides/private-registry.html": ["Air-gapped installation", "Airgap"],
    "guides/single-sign-on.html": ["SSO", "OIDC", "OpenID Connect", "OAuth"],
    "guides/sizing.html": ["Sizing", "Capacity planning", "Resource requirements", "Hardware", "OOM"],
    "guides/spring-boot.html": ["Spring Cloud Alibaba"],
    "guides/tls.html": ["SSL", "HTTPS", "Encryption in transit"],
    "guides/upgrading.html": ["Upgrading"],
    "guides/upgrading.html#undo-an-upgrade": ["Rollback", "Downgrade"],
    "guides/users-and-roles.html": ["RBAC", "ACL", "Authorization"],
    "reference/benchmarks.html": ["Performance", "Throughput", "QPS", "TPS", "Latency"],
    "reference/limits.html": ["Rate limit", "Quota"],
  };

  // Every word matches as a prefix, so these abbreviations would find "handle" and "client" instead.
  const ABBREVIATIONS = new Map([["ha", "high availability"], ["cli", "command line"]]);

  // A result must contain every word of the query, so a question rarely matches until these words are removed.
  const FILLER = new Set(
    ("a an and are be can do does for from how i if in into is it me my of on or should the there to what " +
      "when where which why will with").split(" "),
  );

  // These pages have hundreds of short headings, such as "timeout", which would displace the guides. A match
  // ranks lower the later it occurs in a heading, so their headings are padded.
  const GENERATED = /\/reference\/(cli|sdk|http-api|http-api-schemas)\.html#/;

  // Only the worker sees the result, so the theme still displays the real headings.
  const adaptSection = (section) => {
    const { location, title } = section;
    if (GENERATED.test(location)) return { ...section, title: "§ ".repeat(50) + title };
    const key = Object.keys(TERMS).find((key) => location.endsWith(`/${key}`));
    return key ? { ...section, title: `${title} ${TERMS[key].join(" ")}` } : section;
  };

  const adaptQuery = (query) => {
    const words = query.toLowerCase().split(/[\s?]+/).filter((word) => !FILLER.has(word));
    return words.map((word) => ABBREVIATIONS.get(word) ?? word).join(" ").trim() || query;
  };

  const [SETUP, QUERY] = [0, 2];
  const post = Worker.prototype.postMessage;
  Worker.prototype.postMessage = function ({ type, data }) {
    if (type === SETUP) data = { ...data, items: data.items.map(adaptSection) };
    if (type === QUERY) data = { ...data, input: adaptQuery(data.input) };
    return post.call(this, { type, data });
  };
}
