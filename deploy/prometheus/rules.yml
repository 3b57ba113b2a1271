# Alerts of a Cinnabar cluster. They expect the jobs of docs/monitoring.md, "Prometheus": voter, replica, authority,
# edge, terminator and sync, and one cluster for each Prometheus. Check and test them:
#   promtool check rules deploy/prometheus/rules.yml
#   promtool test rules deploy/prometheus/rules.test.yml
# `severity: page` wants a person now, `ticket` one of these days.
groups:
  - name: store
    rules:
      - alert: CinnabarNoLeader
        expr: sum(cinnabar_raft_has_leader{job="voter"}) == 0 or absent(cinnabar_raft_has_leader{job="voter"})
        for: 30s
        labels: { severity: page }
        annotations:
          summary: No voter knows a leader, so nothing can be written.
          action: Keys that are on the machines keep working. Run `cinnabar cluster status`, start the voters that are down.

      - alert: CinnabarOneFailureFromReadOnly
        # With n voters, more than half must agree: floor(n / 2) + 1 are in touch, and none to spare.
        expr: >
          sum(cinnabar_raft_has_leader{job="voter"} and on (instance) up{job="voter"} == 1)
          <= floor(count(up{job="voter"}) / 2) + 1
          and count(up{job="voter"}) > 2
        for: 2m
        labels: { severity: page }
        annotations:
          summary: If one more voter fails, nothing can be written.
          action: Run `cinnabar cluster status` and start or replace the voter that is missing.

      - alert: CinnabarCopyDamaged
        expr: cinnabar_replica_alarm == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} received data that no voter signed, or its copy does not match."
          action: It fetches a new copy by itself. If that does not end, look at its upstream and at the log.

      - alert: CinnabarRecordsDamaged
        expr: cinnabar_store_damaged_records > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has damaged records that it cannot repair."
          action: Its log names the reason. See docs/troubleshooting.md, "Damaged records".

      - alert: CinnabarRecordsRepaired
        expr: increase(cinnabar_store_repaired_records_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged records."
          action: No data was lost. Check its disk and its memory.

      - alert: CinnabarCopyOld
        expr: cinnabar_kv_behind_seconds{job=~"replica|edge"} > 60
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has received no update for {{ $value | humanizeDuration }}."
          action: It serves what it has. Look at its network and at its upstreams.

      - alert: CinnabarRolloutUndone
        expr: increase(cinnabar_kv_rollouts_undone_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: A rollout was undone, because nodes of a stage were unhealthy or silent.
          action: The log of that voter names the namespace. Run `cinnabar rollout status NAMESPACE`.

      - alert: CinnabarNamespaceNearQuota
        expr: >
          max by (name) (cinnabar_kv_namespace_bytes / cinnabar_kv_namespace_quota_bytes) > 0.9
          or max by (name) (cinnabar_kv_namespace_records / cinnabar_kv_namespace_quota_records) > 0.9
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Namespace {{ $labels.name }} uses {{ $value | humanizePercentage }} of its quota."
          action: Delete records, or raise the quota with `cinnabar namespace set`.

      - alert: CinnabarDiskFull
        expr: cinnabar_disk_full == 1
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is nearly full."
          action: Free disk space under `data_dir`. It goes on by itself.

      - alert: CinnabarDiskFilling
        # Covers only the store's growth: add a node exporter's alert for the whole disk.
        expr: >
          predict_linear(cinnabar_store_size_bytes[6h], 4 * 86400) > 2 * cinnabar_store_size_bytes
          and cinnabar_store_size_bytes > 1e9
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The store of {{ $labels.instance }} will have doubled in four days."
          action: Compare with the free space of its disk, and find out who writes.

  - name: edge
    rules:
      - alert: CinnabarEdgeWithoutTrust
        expr: cinnabar_edge_records_trusted == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has no signed proof that its copy is complete."
          action: Look at the authority (`CinnabarAuthoritySilent`) and at the log of the edge node.

      - alert: CinnabarNoHolderReachable
        expr: sum by (instance) (rate(cinnabar_sign_total{where="remote",result="no_holder"}[5m])) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Visitors of {{ $labels.instance }} are refused: no machine that may sign for them is reachable."
          action: "`cinnabar status` names the policies. See 'Policies that lose their holders' in docs/monitoring.md."

      - alert: CinnabarSyncFailing
        expr: cinnabar_sync_failing == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The TLS server of {{ $labels.instance }} gets no renewals or deletions: {{ $labels.step }} fails."
          action: "`journalctl -u cinnabar-sync` has the reason."

      - alert: CinnabarSyncCertificateRefused
        # One customer's certificate is refused on every machine: that is one alert.
        expr: max(cinnabar_sync_certificate_problems) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "A TLS server does not serve {{ $value }} certificates as uploaded."
          action: "`journalctl -u cinnabar-sync` names them, with the reasons."

      - alert: CinnabarCanaryFailing
        # A machine probes a profile once a minute: one lost probe is no alert. No visitor may need this profile now.
        expr: >
          count by (profile) (
            sum by (instance, profile) (rate(cinnabar_canary_probes_total{result!="signed"}[5m]))
            > 0.5 * sum by (instance, profile) (rate(cinnabar_canary_probes_total[5m]))
          )
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} machines get no signatures under the profile {{ $labels.profile }}."
          action: "`cinnabar status --profiles` names the policy and the worst data centers. See docs/canaries.md."

      - alert: CinnabarRemoteSignaturesSlow
        # An attempt should take a round trip and little more. The median of the day stands for the round trip.
        expr: >
          histogram_quantile(0.5, sum by (instance, to_data_center, le) (rate(cinnabar_forward_rtt_seconds_bucket[10m])))
          > 2 * histogram_quantile(0.5, sum by (instance, to_data_center, le) (rate(cinnabar_forward_rtt_seconds_bucket[1d])))
          and sum by (instance, to_data_center) (rate(cinnabar_forward_rtt_seconds_count[10m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Signatures from {{ $labels.to_data_center }} take {{ $labels.instance }} twice as long as usual."
          action: Look at the network between them and at the processors there.

      - alert: CinnabarRecordsRefused
        expr: increase(cinnabar_record_rejected_total[10m]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} refused records ({{ $labels.kind }}, {{ $labels.reason }})."
          action: Somebody writes into the store what the authority did not sign. See docs/threat-model.md.

  - name: authority
    rules:
      - alert: CinnabarAuthoritySilent
        expr: cinnabar_authority_head_age_seconds > 120 or absent(cinnabar_authority_head_age_seconds)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: The authority signs no more that the records are complete.
          action: Start it or unseal it. Edge nodes serve on; uploads and new machines wait.

      - alert: CinnabarStandbyFailing
        expr: cinnabar_authority_peers_failing > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} cannot count on another authority, and may be unable to start a rotation."
          action: "`cinnabar status` names it. Start it, or replace it with `cinnabar-authority apply`."

      - alert: CinnabarBackupOld
        # One host's backup is enough. A new system has none for its first hour.
        expr: time() - max(cinnabar_authority_backup_timestamp_seconds) > 3 * 3600
        for: 2h
        labels: { severity: ticket }
        annotations:
          summary: No authority has made a backup for hours.
          action: Run `systemctl start cinnabar-backup` on an authority's host, and read its log.

      - alert: CinnabarSystemKeysSealed
        # Sealed is the safe state: only while work waits.
        expr: >
          max(cinnabar_authority_system_keys_unsealed) == 0
          and (max(cinnabar_authority_keys_to_wrap) > 0
            or max(cinnabar_authority_rotation_left{what="machine_keys"}) > 0
            or sum(increase(cinnabar_authority_machine_calls_total{call="Keys",result="refused"}[5m])) > 0)
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: Machines, a rotation or a restriction wait for the system secret keys, which are sealed.
          action: Run `cinnabar-issuer unseal`.

      - alert: CinnabarAuditLogFailing
        expr: cinnabar_authority_audit_log_failing == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log and refuses every change."
          action: Free space on its disk. It goes on by itself.

      - alert: CinnabarPolicyWithoutHolders
        expr: max(cinnabar_authority_policies_without_holders) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} policies in use are satisfied by no live machine: their sites are dark."
          action: "`cinnabar status` names them."

      - alert: CinnabarMachineUnreachable
        expr: max(cinnabar_authority_machines_unreachable) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Peers cannot reach {{ $value }} machines, which count as holders of no key."
          action: "`cinnabar machine list` names them. Check their addresses, `signer.listen` and firewalls."

      - alert: CinnabarRevocationNotRotated
        expr: max(cinnabar_authority_machines_unrotated) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} revoked machines could open new keys: uploads are refused, and ACME orders wait."
          action: "`cinnabar status` names the rotation that ends this."

      - alert: CinnabarPolicyBelowMinimum
        expr: max(cinnabar_authority_policies_weakened) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} policies have fewer holders than their customers were promised."
          action: "`cinnabar status` names them. Bring the machines back, or add some."

      - alert: CinnabarRotationStalled
        # Under way, and nothing got done for half an hour.
        expr: >
          max(cinnabar_authority_rotation_under_way) == 1
          and sum(changes(cinnabar_authority_rotation_left[30m])) == 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: A rotation makes no progress.
          action: "`cinnabar rotate status` says what it waits for, by name."

      - alert: CinnabarRotationDue
        expr: (max(cinnabar_authority_rotation_due_timestamp_seconds) > 0) < time()
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: A policy key is older than `policy_key_max_age`.
          action: Unseal the system secret keys, and run `cinnabar rotate start`.

      - alert: CinnabarCertificatesEnding
        expr: max(cinnabar_authority_certificates_expiring) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} customers' certificates end soon."
          action: "`cinnabar cert list --expiring` names them."

      - alert: CinnabarCertificatesEnded
        expr: max(cinnabar_authority_certificates_expired) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} customers' certificates have ended, with nothing in their place."
          action: Tell their customers.

  - name: processes
    rules:
      - alert: CinnabarNodeCertificateEnding
        # Machines renew theirs by themselves, long before this.
        expr: cinnabar_tls_certificate_not_after_unix_seconds - time() < 3 * 86400
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          action: "Look at its log for why it is not renewed, then run `cinnabar pki renew`."

      - alert: CinnabarCaEnding
        # No certificate outlasts its CA. A new CA needs a day, if every machine is there.
        expr: min(cinnabar_tls_ca_not_after_unix_seconds) - time() < 60 * 86400
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The cluster's CA ends in {{ $value | humanizeDuration }}."
          action: "Replace it while everything runs: `cinnabar rotate ca start`."

      - alert: CinnabarDown
        expr: up{job=~"voter|replica|authority|edge|terminator|sync"} == 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.job }}) does not answer."
          action: Look at the process and at its network.

      - alert: CinnabarFewFileDescriptors
        expr: process_open_fds / process_max_fds > 0.8
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          action: Raise `LimitNOFILE` of its unit.
