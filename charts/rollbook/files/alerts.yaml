# Prometheus alerting rules for Rollbook. The chart installs them if registry.prometheusRule.enabled is set.
#
# If you do not use the Prometheus Operator, add this file to `rule_files` and name your scrape jobs after the
# groups below. Each description says how to respond to the alert.
groups:
  - name: rollbook
    rules:
      - alert: RollbookDown
        expr: sum by (job, namespace) (up{job="rollbook"}) == 0 or absent(up{job="rollbook"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The registry is down
          description: Prometheus cannot scrape any registry replica. Until the registry recovers, sidecars serve cached data, new instances cannot register, and subscribers receive no updates. Check the status and logs of the registry pods.
      - alert: RollbookReplicaMissing
        expr: rollbook_cluster_peers{job="rollbook",state="linked"} < ignoring(state) rollbook_cluster_peers{job="rollbook",state="expected"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A registry replica is disconnected from a peer
          description: "{{ $labels.instance }} is connected to only {{ $value }} of its peers. Run `rollbook cluster` to identify the missing replicas. Look for a Pending pod or a network fault. If a replica is permanently lost, lower registry.replicas."
      - alert: RollbookReplicaNotReady
        expr: rollbook_cluster_ready{job="rollbook"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A registry replica is not ready
          description: "{{ $labels.instance }} has incomplete data. Run `rollbook cluster` or query its /readyz endpoint to see the reason."
      - alert: RollbookNoMajority
        expr: rollbook_cluster_majority{job="rollbook"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A registry replica has lost quorum
          description: "{{ $labels.instance }} cannot reach a majority of the replicas. It redirects its clients to its peers and does not expire instances that belong to other replicas. Start the missing replicas or repair the network."
      - alert: RollbookReplicaBehind
        # The threshold equals 5 seconds of lag at 1,000 changes per second. Far fewer changes are normally in
        # flight between two pings.
        expr: rollbook_cluster_behind_writes{job="rollbook"} > 5000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Replication is lagging
          description: A peer of {{ $labels.instance }} is {{ $value }} changes behind. Check whether it is short of CPU (rollbook_loop_lateness_seconds), and then check the network.
      - alert: RollbookReplicasDiverge
        expr: increase(rollbook_replica_digest_mismatch_total{job="rollbook"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: Registry replicas detected a data mismatch
          description: "{{ $labels.instance }} has repaired the mismatch, but it indicates a bug. Please report it and include the logs of all replicas."
      - alert: RollbookStoreUnavailable
        expr: rollbook_store_state{job="rollbook",state="current"} == 0 or ignoring(state) rollbook_store_failing{job="rollbook"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The store for durable records is unavailable
          description: The store (SQLite or etcd) is failing on {{ $labels.instance }}. Service discovery continues, but changes to configurations, persistent instances, overrides, service settings, and users may fail with status 503. Run `rollbook doctor` to see the reason.
      - alert: RollbookEtcdAlmostFull
        # The quota is 0 if it is unknown or the registry does not use etcd.
        expr: rollbook_etcd_size_bytes{job="rollbook"} / (rollbook_etcd_quota_bytes{job="rollbook"} > 0) >= 0.8
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: etcd is close to its space quota
          description: According to {{ $labels.instance }}, an etcd member has used {{ $value | humanizePercentage }} of its quota. At the quota, changes to configurations and other durable records fail. Run `rollbook doctor` to see the next step.
      - alert: RollbookEtcdCopyFailing
        expr: rollbook_store_copy_failing{job="rollbook"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A registry replica cannot update its local copy of etcd
          description: If {{ $labels.instance }} restarts while etcd is down, its records will be stale or missing. Check its data volume.
      - alert: RollbookOutOfService
        expr: min by (job, namespace) (rollbook_store_out_of_service{job="rollbook"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The registry rejects all clients because of its store
          description: No replica has a usable store, usually because it is empty or belongs to another installation, so every request fails with status 503. Look for the out_of_service event in the registry's logs, and then correct its settings or restore a backup.
      - alert: RollbookStoreFails
        expr: increase(rollbook_store_operations_total{job="rollbook",outcome!~"committed|conflict|closed"}[5m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Writes of durable records are failing
          description: Store operations on {{ $labels.instance }} failed with the outcome {{ $labels.outcome }}. Look for the store_unavailable event in its logs.
      - alert: RollbookBackupOverdue
        # Take the newest backup that any replica knows of, so that a restart does not reset the alert.
        expr: time() - max by (job, namespace) (rollbook_backup_last_success_timestamp_seconds{job="rollbook"}) > max by (job, namespace) (rollbook_backup_interval_seconds{job="rollbook"})
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A scheduled backup is overdue
          description: The newest good backup is {{ $value | humanizeDuration }} old, or there is none. The existing backups are kept. Run `rollbook doctor` to see why backups fail.
      - alert: RollbookImportUnfinished
        expr: max by (job, namespace) (rollbook_unfinished_imports{job="rollbook"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: An import of durable records has not finished
          description: The store contains a mix of old and new records, and backups fail until the import finishes. If `rollbook-records import` is no longer running, run it again with the same input and options.
      - alert: RollbookNotificationsFailing
        expr: rollbook_notifications_failing{job="rollbook"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Notifications are being dropped
          description: Run `rollbook doctor` to see why. The alert resolves when {{ $labels.instance }} delivers its next notification.
      - alert: RollbookServiceDown
        # Every replica reports the same outages, so aggregate them into one alert per Rollbook namespace.
        expr: max by (job, namespace, service_namespace) (rollbook_services_down{job="rollbook"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A registered service is down
          description: In the Rollbook namespace {{ $labels.service_namespace }}, {{ $value }} services lost their last instance unexpectedly or have subscribers but no healthy instance. Run `rollbook top` to list them, and `rollbook dismiss` if an outage is expected. A restart of the registry can resolve this alert without a recovery, so check the services yourself in that case.
      - alert: RollbookProtectionActive
        expr: rollbook_protection_active{job="rollbook"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Self-preservation is active
          description: Many instances missed their heartbeats at the same time, so the registry is keeping most of them registered as unhealthy. Check the network first, and then the affected pods.
      - alert: RollbookOverloaded
        expr: avg_over_time(rollbook_overloaded{job="rollbook"}[5m]) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A registry replica keeps turning new connections away
          description: The replica {{ $labels.instance }} cannot serve new connections as fast as they arrive. New pods may fail to register, and the instances of disconnected clients expire up to five minutes late. Give the replica a full CPU core, add replicas, or look for a client that reconnects in a loop.
      - alert: RollbookDisagreement
        expr: rollbook_disagreements{job="rollbook"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Kubernetes and the registry disagree about some pods
          description: The registry reports {{ $value }} pods as {{ $labels.kind }}. Run `rollbook drift` to list them.
      - alert: RollbookCertificateExpires
        expr: rollbook_certificate_expiry_timestamp_seconds{job="rollbook"} - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The registry's certificate expires in less than 14 days
          description: Renew the certificate. {{ $labels.instance }} reloads it automatically when the Secret is updated. If cert-manager issues it, run `kubectl describe certificate` to find out why it was not renewed.
      # Sidecars report to the registry, so the next two alerts work even if the sidecars are not scraped.
      - alert: RollbookConfigFilesLate
        expr: sum by (job, namespace) (rollbook_config_delivery_problems{job="rollbook",state=~"write_failed|write_pending"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Configuration files are not being updated
          description: "{{ $value }} sidecars have not written the current configurations to their files. Run `kubectl get events -A --field-selector reason=ConfigNotWritten` to see the pods and the reasons."
      - alert: RollbookConfigReloadFailing
        expr: sum by (job, namespace) (rollbook_config_delivery_problems{job="rollbook",state=~"reload_failed|reload_pending"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Applications are not reloading their configurations
          description: "{{ $value }} applications have new configuration files but have not reloaded them. The pods' ConfigReloadFailed and ConfigReloadPending Events give the reasons, as does `rollbook config clients`."
      - alert: RollbookConfigBroken
        expr: max by (job, namespace) (rollbook_configs_broken{job="rollbook"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A configuration no longer parses
          description: "{{ $value }} configurations have syntax errors, so applications may fail to start. Run `rollbook doctor` to locate the errors."
      - alert: RollbookConfigRolloutFailed
        expr: max by (job, namespace) (rollbook_config_rollouts{job="rollbook",state="failed"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The staged rollout of a ConfigMap has failed
          description: "{{ $value }} configurations keep their previous content and differ from their ConfigMaps. Run `rollbook doctor` for the reasons, and then correct or revert the change."
  - name: rollbook-operator
    rules:
      - alert: RollbookOperatorDown
        expr: sum by (job, namespace) (up{job="rollbook-operator"}) == 0 or absent(up{job="rollbook-operator"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The operator is down
          description: Pods with a sidecar continue to register themselves. Pods without a sidecar keep their last known state for 10 minutes and are then removed. Check the status and logs of the operator pods.
      - alert: RollbookOperatorCutOff
        expr: max by (job, namespace) (rollbook_operator_registry_connected{job="rollbook-operator"}) == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The operator cannot reach the registry
          description: Changes to pods without a sidecar are not reaching the registry. Pods with a sidecar are unaffected. Read the operator's logs, and check NetworkPolicies, the operator's token, and the registry's certificate.
      - alert: RollbookOperatorSlow
        expr: histogram_quantile(0.99, sum by (job, namespace, le) (rate(rollbook_operator_pod_event_to_registered_seconds_bucket{job="rollbook-operator"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The operator is slow to register pods
          description: The 99th percentile of the time from a pod event to its registration is {{ $value | humanizeDuration }}. Check the operator's CPU usage and the metric rollbook_operator_queue.
      - alert: RollbookReconcileOverdue
        expr: time() - max by (job, namespace) (rollbook_operator_last_reconcile_timestamp_seconds{job="rollbook-operator"}) > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The operator has not completed a full reconciliation for more than 10 minutes
          description: Changes that the operator's watches miss are not being corrected. Check its logs for errors from the Kubernetes API server.
      - alert: RollbookEntriesRejected
        expr: increase(rollbook_operator_rejected_total{job="rollbook-operator"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The registry is rejecting registrations from the operator
          description: Registrations were rejected with the code {{ $labels.code }}. Check the pods' Events and the operator's logs for details.
      - alert: RollbookPodsWithoutConfigs
        expr: rollbook_operator_pods_without_configs{job="rollbook-operator"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Pods are running without the configuration files they requested
          description: Configuration files are missing in {{ $value }} pod(s). Run `rollbook doctor --cluster` or check the NoConfigurations Events to find the pods, then fix the cause and recreate them.
      - alert: RollbookConfigMapsNotPublished
        expr: max by (job, namespace) (rollbook_operator_configs{job="rollbook-operator",ready="false"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: ConfigMaps cannot be published
          description: Applications are not receiving the latest content of some ConfigMaps. Run `kubectl get events -A --field-selector reason=ConfigNotPublished` to see the reasons, or look for resource_event in the operator's logs.
      - alert: RollbookCaExpires
        expr: (rollbook_operator_ca_expiry_timestamp_seconds{job="rollbook-operator"} > 0) - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The CA of the registry's certificate expires in less than 14 days
          description: Renew or replace the CA in the registry's TLS Secret, or clients will be unable to connect.
  - name: rollbook-webhook
    rules:
      - alert: RollbookWebhookDown
        expr: sum by (job, namespace) (up{job="rollbook-webhook"}) == 0 or absent(up{job="rollbook-webhook"})
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The webhook is down
          description: New pods are starting without a sidecar, although the operator still registers them. Pods with configuration files or Nacos clients are rejected, unless webhook.configsFailurePolicy is Ignore. Read the webhook's logs, and after it recovers, recreate the pods that have no sidecar.
      - alert: RollbookInjectionFails
        expr: increase(rollbook_webhook_reviews_total{job="rollbook-webhook",reason="failed"}[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Sidecar injection failed
          description: An internal error in the webhook caused a pod to start without a sidecar. Please report it as a bug and include the injection_failed log event.
      - alert: RollbookWebhookCertificateExpires
        expr: rollbook_webhook_certificate_expiry_timestamp_seconds{job="rollbook-webhook"} - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The webhook's certificate expires in less than 14 days
          description: "{{ $labels.instance }} is serving a certificate that should have been renewed by now. Look for the certificates_not_kept event in its logs."
  - name: rollbook-bridge
    rules:
      - alert: RollbookBridgeDown
        expr: sum by (job, namespace) (up{job="rollbook-bridge"}) == 0 or absent(up{job="rollbook-bridge"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The bridge is down
          description: Prometheus cannot scrape any bridge replica. Without a running replica, clients of each registry cannot find the instances of the other. Check the status and logs of the bridge pods.
      - alert: RollbookBridgeDisconnected
        expr: rollbook_bridge_connected{job="rollbook-bridge"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A bridge replica cannot reach a registry
          description: The {{ $labels.link }} link of {{ $labels.instance }} is down, so this replica is not copying changes. Run `rollbook doctor --cluster` to see the error. If the link stays down for longer than bridge.keepFor, the replica withdraws its copies of the instances.
      - alert: RollbookBridgeLagging
        expr: rollbook_bridge_pending_seconds{job="rollbook-bridge"} > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The bridge is slow to copy changes
          description: A change to {{ $labels.kind }} has been waiting on {{ $labels.instance }} for {{ $value | humanizeDuration }}. Check the replica's logs for rejected or throttled requests. Also make sure that it has enough CPU.
      - alert: RollbookBridgeSkippingItems
        expr: max by (job, namespace, kind, direction, reason) (rollbook_bridge_skipped{job="rollbook-bridge"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The bridge cannot copy some instances or configurations
          description: The bridge cannot {{ $labels.direction }} {{ $value }} {{ $labels.kind }} (reason {{ $labels.reason }}). Run `rollbook doctor --cluster` to list them.
  - name: rollbook-sidecar
    rules:
      - alert: RollbookSidecarsCutOff
        expr: avg by (job) (rollbook_sidecar_connected{job="rollbook-sidecar"}) < 0.9
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: More than 10% of sidecars cannot reach the registry
          description: Only {{ $value | humanizePercentage }} of sidecars are connected. The disconnected sidecars serve cached data and receive no updates. Check NetworkPolicies and the registry's connection limits.
