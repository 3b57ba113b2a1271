# `promtool test rules` reads it: each alert once where it must fire and, where it is easily wrong, once where it must not.
rule_files: [rules.yml]
evaluation_interval: 15s

tests:
  - name: five voters, two of them gone
    interval: 15s
    input_series:
      - { series: 'up{job="voter",instance="a"}', values: "1x40" }
      - { series: 'up{job="voter",instance="b"}', values: "1x40" }
      - { series: 'up{job="voter",instance="c"}', values: "1x40" }
      - { series: 'up{job="voter",instance="d"}', values: "1x8 0x32" }
      - { series: 'up{job="voter",instance="e"}', values: "1x8 0x32" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="a"}', values: "1x40" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="b"}', values: "1x40" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="c"}', values: "1x40" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="d"}', values: "1x8 stale" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="e"}', values: "1x8 stale" }
    alert_rule_test:
      - { alertname: CinnabarOneFailureFromReadOnly, eval_time: 1m, exp_alerts: [] }
      - alertname: CinnabarOneFailureFromReadOnly
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: If one more voter fails, nothing can be written.
              action: Run `cinnabar cluster status` and start or replace the voter that is missing.
      - { alertname: CinnabarNoLeader, eval_time: 8m, exp_alerts: [] }

  - name: no voter knows a leader
    interval: 15s
    input_series:
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="a"}', values: "1x4 0x20" }
      - { series: 'cinnabar_raft_has_leader{job="voter",instance="b"}', values: "1x4 0x20" }
    alert_rule_test:
      - alertname: CinnabarNoLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: No voter knows a leader, so nothing can be written.
              action: Keys that are on the machines keep working. Run `cinnabar cluster status`, start the voters that are down.

  - name: damage that stays, and damage that is repaired
    interval: 1m
    input_series:
      - { series: 'cinnabar_store_damaged_records{instance="a"}', values: "0 0 1x10" }
      - { series: 'cinnabar_store_damaged_records{instance="b"}', values: "0 0 1 0x9" }
      - { series: 'cinnabar_store_repaired_records_total{instance="a"}', values: "0x12" }
      - { series: 'cinnabar_store_repaired_records_total{instance="b"}', values: "0 0 0 1x9" }
    alert_rule_test:
      - alertname: CinnabarRecordsDamaged
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: a has damaged records that it cannot repair.
              action: Its log names the reason. See docs/troubleshooting.md, "Damaged records".
      - alertname: CinnabarRecordsRepaired
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b }
            exp_annotations:
              summary: b has repaired damaged records.
              action: No data was lost. Check its disk and its memory.

  - name: a rotation that stands still, and one that goes on
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_rotation_under_way{instance="a"}', values: "1x120" }
      - { series: 'cinnabar_authority_rotation_left{instance="a",what="proofs"}', values: "100-1x40 60x80" }
      - { series: 'cinnabar_authority_rotation_left{instance="a",what="machine_keys"}', values: "0x120" }
    alert_rule_test:
      - { alertname: CinnabarRotationStalled, eval_time: 39m, exp_alerts: [] }
      - alertname: CinnabarRotationStalled
        eval_time: 110m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A rotation makes no progress.
              action: "`cinnabar rotate status` says what it waits for, by name."

  - name: sealed keys are the safe state, until work waits for them
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_system_keys_unsealed{instance="a"}', values: "0x60" }
      - { series: 'cinnabar_authority_keys_to_wrap{instance="a"}', values: "0x30 7x30" }
    alert_rule_test:
      - { alertname: CinnabarSystemKeysSealed, eval_time: 29m, exp_alerts: [] }
      - alertname: CinnabarSystemKeysSealed
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Machines, a rotation or a restriction wait for the system secret keys, which are sealed.
              action: Run `cinnabar-issuer unseal`.

  - name: a rotation becomes due
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_rotation_due_timestamp_seconds{instance="a"}', values: "0x20 3600x100" }
    alert_rule_test:
      - { alertname: CinnabarRotationDue, eval_time: 19m, exp_alerts: [] }
      - { alertname: CinnabarRotationDue, eval_time: 59m, exp_alerts: [] }
      - alertname: CinnabarRotationDue
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A policy key is older than `policy_key_max_age`.
              action: Unseal the system secret keys, and run `cinnabar rotate start`.

  - name: visitors are refused because no holder answers
    interval: 15s
    input_series:
      - { series: 'cinnabar_sign_total{job="edge",instance="x",where="remote",result="no_holder"}', values: "0x20 0+5x40" }
      - { series: 'cinnabar_sign_total{job="edge",instance="y",where="remote",result="signed"}', values: "0+50x60" }
    alert_rule_test:
      - { alertname: CinnabarNoHolderReachable, eval_time: 4m, exp_alerts: [] }
      - alertname: CinnabarNoHolderReachable
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: page, instance: x }
            exp_annotations:
              summary: "Visitors of x are refused: no machine that may sign for them is reachable."
              action: "`cinnabar status` names the policies. See 'Policies that lose their holders' in docs/monitoring.md."

  - name: a canary fails on two machines; a third loses one probe of another
    interval: 1m
    input_series:
      - { series: 'cinnabar_canary_probes_total{instance="x",profile="eu",result="signed"}', values: "0+1x9 10x20" }
      - { series: 'cinnabar_canary_probes_total{instance="x",profile="eu",result="no_holder"}', values: "0x9 0+1x20" }
      - { series: 'cinnabar_canary_probes_total{instance="y",profile="eu",result="signed"}', values: "0+1x9 10x20" }
      - { series: 'cinnabar_canary_probes_total{instance="y",profile="eu",result="invalid"}', values: "0x9 0+1x20" }
      - { series: 'cinnabar_canary_probes_total{instance="z",profile="us",result="signed"}', values: "0+1x15 15+1x14" }
      - { series: 'cinnabar_canary_probes_total{instance="z",profile="us",result="deadline"}', values: "0x15 1x14" }
    alert_rule_test:
      - { alertname: CinnabarCanaryFailing, eval_time: 14m, exp_alerts: [] }
      - alertname: CinnabarCanaryFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, profile: eu }
            exp_annotations:
              summary: 2 machines get no signatures under the profile eu.
              action: "`cinnabar status --profiles` names the policy and the worst data centers. See docs/canaries.md."

  - name: signatures from afar take twice as long as they did all day
    interval: 1m
    input_series:
      - { series: 'cinnabar_forward_rtt_seconds_bucket{instance="x",to_data_center="sin",le="0.1"}', values: "0+60x600 36000x60" }
      - { series: 'cinnabar_forward_rtt_seconds_bucket{instance="x",to_data_center="sin",le="0.4"}', values: "0+60x660" }
      - { series: 'cinnabar_forward_rtt_seconds_bucket{instance="x",to_data_center="sin",le="+Inf"}', values: "0+60x660" }
      - { series: 'cinnabar_forward_rtt_seconds_count{instance="x",to_data_center="sin"}', values: "0+60x660" }
    alert_rule_test:
      - { alertname: CinnabarRemoteSignaturesSlow, eval_time: 9h, exp_alerts: [] }
      - alertname: CinnabarRemoteSignaturesSlow
        eval_time: 10h40m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: x, to_data_center: sin }
            exp_annotations:
              summary: Signatures from sin take x twice as long as usual.
              action: Look at the network between them and at the processors there.

  - name: the authority is silent, its audit log cannot be written, a policy is dark, a node's certificate ends
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_head_age_seconds{instance="a"}', values: "5x5 60+60x20" }
      - { series: 'cinnabar_authority_audit_log_failing{instance="a"}', values: "0x5 1x20" }
      - { series: 'cinnabar_authority_policies_without_holders{instance="a"}', values: "0x5 2x20" }
      - { series: 'cinnabar_authority_machines_unrotated{instance="a"}', values: "0x5 2x20" }
      - { series: 'cinnabar_tls_certificate_not_after_unix_seconds{instance="a"}', values: "90000x25" }
      - { series: 'cinnabar_tls_ca_not_after_unix_seconds{instance="a"}', values: "865200x25" }
      - { series: 'cinnabar_tls_ca_not_after_unix_seconds{instance="b"}', values: "8640000x25" }
    alert_rule_test:
      - { alertname: CinnabarAuthoritySilent, eval_time: 5m, exp_alerts: [] }
      - alertname: CinnabarAuthoritySilent
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: The authority signs no more that the records are complete.
              action: Start it or unseal it. Edge nodes serve on; uploads and new machines wait.
      - alertname: CinnabarAuditLogFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: a cannot write its audit log and refuses every change.
              action: Free space on its disk. It goes on by itself.
      - alertname: CinnabarRevocationNotRotated
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "2 revoked machines could open new keys: uploads are refused, and ACME orders wait."
              action: "`cinnabar status` names the rotation that ends this."
      - alertname: CinnabarPolicyWithoutHolders
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "2 policies in use are satisfied by no live machine: their sites are dark."
              action: "`cinnabar status` names them."
      - alertname: CinnabarNodeCertificateEnding
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: a }
            exp_annotations:
              summary: The certificate of a ends in 1d 0h 40m 0s.
              action: "Look at its log for why it is not renewed, then run `cinnabar pki renew`."
      - alertname: CinnabarCaEnding
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: The cluster's CA ends in 10d 0h 0m 0s.
              action: "Replace it while everything runs: `cinnabar rotate ca start`."

  - name: one machine restarts, then peers cannot reach two
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_machines_unreachable{instance="a"}', values: "1x3 0x3 2x20" }
    alert_rule_test:
      - { alertname: CinnabarMachineUnreachable, eval_time: 3m, exp_alerts: [] }
      - alertname: CinnabarMachineUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Peers cannot reach 2 machines, which count as holders of no key.
              action: "`cinnabar machine list` names them. Check their addresses, `signer.listen` and firewalls."

  - name: one namespace is near its quota, another was removed
    interval: 1m
    input_series:
      - { series: 'cinnabar_kv_namespace_records{instance="a",name="waf"}', values: "95x10" }
      - { series: 'cinnabar_kv_namespace_quota_records{instance="a",name="waf"}', values: "100x10" }
      - { series: 'cinnabar_kv_namespace_bytes{instance="a",name="old"}', values: "0x10" }
      - { series: 'cinnabar_kv_namespace_quota_bytes{instance="a",name="old"}', values: "0x10" }
    alert_rule_test:
      - alertname: CinnabarNamespaceNearQuota
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: ticket, name: waf }
            exp_annotations:
              summary: Namespace waf uses 95% of its quota.
              action: Delete records, or raise the quota with `cinnabar namespace set`.

  - name: a rollout is undone
    interval: 1m
    input_series:
      - { series: 'cinnabar_kv_rollouts_undone_total{instance="a"}', values: "0x5 1x5" }
    alert_rule_test:
      - { alertname: CinnabarRolloutUndone, eval_time: 4m, exp_alerts: [] }
      - alertname: CinnabarRolloutUndone
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a }
            exp_annotations:
              summary: A rollout was undone, because nodes of a stage were unhealthy or silent.
              action: The log of that voter names the namespace. Run `cinnabar rollout status NAMESPACE`.

  - name: sync cannot reach one HAProxy, and all refuse a certificate
    interval: 1m
    input_series:
      - { series: 'cinnabar_sync_failing{instance="a",step="haproxy"}', values: "1x20" }
      - { series: 'cinnabar_sync_failing{instance="b",step="haproxy"}', values: "0x14 1x2 0x3" }
      - { series: 'cinnabar_sync_certificate_problems{instance="a"}', values: "2x20" }
      - { series: 'cinnabar_sync_certificate_problems{instance="b"}', values: "2x20" }
    alert_rule_test:
      - alertname: CinnabarSyncFailing
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: page, instance: a, step: haproxy }
            exp_annotations:
              summary: "The TLS server of a gets no renewals or deletions: haproxy fails."
              action: "`journalctl -u cinnabar-sync` has the reason."
      - alertname: CinnabarSyncCertificateRefused
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: A TLS server does not serve 2 certificates as uploaded.
              action: "`journalctl -u cinnabar-sync` names them, with the reasons."

  - name: one authority makes backups for four hours, then it is gone
    interval: 1m
    input_series:
      - { series: 'cinnabar_authority_backup_timestamp_seconds{instance="a"}', values: "0+60x240 stale" }
      - { series: 'cinnabar_authority_backup_timestamp_seconds{instance="b"}', values: "0x400" }
      - { series: 'cinnabar_authority_peers_failing{instance="b"}', values: "0x240 1x160" }
    alert_rule_test:
      - { alertname: CinnabarStandbyFailing, eval_time: 245m, exp_alerts: [] }
      - alertname: CinnabarStandbyFailing
        eval_time: 260m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: b }
            exp_annotations:
              summary: b cannot count on another authority, and may be unable to start a rotation.
              action: "`cinnabar status` names it. Start it, or replace it with `cinnabar-authority apply`."
      - { alertname: CinnabarBackupOld, eval_time: 330m, exp_alerts: [] }
      - alertname: CinnabarBackupOld
        eval_time: 370m
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: No authority has made a backup for hours.
              action: Run `systemctl start cinnabar-backup` on an authority's host, and read its log.
