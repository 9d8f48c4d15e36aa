# What each alert says of a series, and that it is silent about a healthy one: promtool test rules smtpraft.rules.test.yml
rule_files: [smtpraft.rules.yml]
evaluation_interval: 15s
tests:
  - name: a leader lost, and found again
    interval: 15s
    input_series:
      - series: 'smtpraft_raft_has_leader{job="smtpraft", instance="a"}'
        values: "1 1 0 0 0 0 1 1"
    alert_rule_test:
      - {eval_time: 15s, alertname: SmtpraftNoLeader}
      - eval_time: 75s
        alertname: SmtpraftNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: smtpraft, instance: a}
            exp_annotations:
              summary: "a knows no leader"
              description: "It answers 451 to its clients. Is a majority running, and can the nodes reach each other?"
      - {eval_time: 105s, alertname: SmtpraftNoLeader}

  - name: a node without processor time is stalled, and the alert names the cause
    interval: 1m
    input_series:
      - {series: 'smtpraft_raft_stalled{job="smtpraft", instance="a", cause="cpu"}', values: "1x3"}
    alert_rule_test:
      - eval_time: 2m
        alertname: SmtpraftStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft, instance: a, cause: cpu}
            exp_annotations:
              summary: "a runs, but does not do its work: cpu"
              description: "smtpraft status gives the remedy."

  - name: a backup fails, and the newest one is too old; each alert comes once, not from every node
    interval: 1m
    input_series:
      - {series: 'smtpraft_backup_failed{job="smtpraft", instance="a"}', values: "1x40"}
      - {series: 'smtpraft_backup_failed{job="smtpraft", instance="b"}', values: "1x40"}
      - {series: 'smtpraft_backup_stale{job="smtpraft", instance="a"}', values: "1x40"}
      - {series: 'smtpraft_backup_stale{job="smtpraft", instance="b"}', values: "1x40"}
    alert_rule_test:
      - eval_time: 35m
        alertname: SmtpraftBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft}
            exp_annotations:
              summary: "A backup has failed"
              description: "`smtpraft status` says on which node, and why."
      - eval_time: 35m
        alertname: SmtpraftBackupStale
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft}
            exp_annotations:
              summary: "The newest backup is too old"
              description: "Run `smtpraft backup FILE`, and check that smtpraft-backup.timer runs on a node."

  - name: one of three down is no loss of the majority, two of three are
    interval: 15s
    input_series:
      - {series: 'up{job="smtpraft", instance="a"}', values: "1x20"}
      - {series: 'up{job="smtpraft", instance="b"}', values: "1 1 0x18"}
      - {series: 'up{job="smtpraft", instance="c"}', values: "1x10 0x10"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SmtpraftInsufficientMembers}
      - eval_time: 2m
        alertname: SmtpraftNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft, instance: b}
            exp_annotations:
              summary: "b does not answer"
              description: "The others go on while a majority is there. Start it again, or replace it."
      - eval_time: 4m
        alertname: SmtpraftInsufficientMembers
        exp_alerts:
          - exp_labels: {severity: critical, job: smtpraft}
            exp_annotations:
              summary: "1 nodes answer: less than a majority"
              description: "No mail is accepted without a majority; nothing that was accepted is lost. Bring nodes back."

  - name: a filter that is down, beside a node that starts and one that stops
    interval: 15s
    input_series:
      - {series: 'smtpraft_ready_check_failed{instance="a", check="filters"}', values: "1x10"}
      - {series: 'smtpraft_ready_check_failed{instance="b", check="settings"}', values: "1 0x9"}
      - {series: 'smtpraft_ready_check_failed{instance="c", check="not-draining"}', values: "1x10"}
      - {series: 'smtpraft_filter_verdicts_total{instance="a", filter="f", verdict="fail"}', values: "0+1x10"}
      - {series: 'smtpraft_filter_verdicts_total{instance="b", filter="f", verdict="fail"}', values: "0 1x9"}
    alert_rule_test:
      - eval_time: 75s
        alertname: SmtpraftNotReady
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, check: filters}
            exp_annotations:
              summary: "a takes no mail: its check filters fails"
              description: "`smtpraft status` has the reason and the remedy."
      - eval_time: 2m
        alertname: SmtpraftFilterFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, filter: f}
            exp_annotations:
              summary: "The filter f fails on a"
              description: "Such mail is deferred, or passes unchecked. The node's log says why, in lines with verdict=fail."

  - name: leaders that change all the time
    interval: 1m
    input_series:
      - {series: 'smtpraft_raft_leader_changes_total{instance="a"}', values: "1+1x15"}
      - {series: 'smtpraft_raft_leader_changes_total{instance="b"}', values: "1x15"}
    alert_rule_test:
      - eval_time: 15m
        alertname: SmtpraftHighNumberOfLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a saw 15 changes of leader in 15 minutes"
              description: "Look at disk latency, the network between the nodes, and smtpraft_loop_lag_seconds."

  - name: a slow disk beside a fast one
    interval: 1m
    input_series:
      - {series: 'smtpraft_wal_fsync_duration_seconds_bucket{instance="a", le="0.0512"}', values: "0+90x20"}
      - {series: 'smtpraft_wal_fsync_duration_seconds_bucket{instance="a", le="0.1024"}', values: "0+100x20"}
      - {series: 'smtpraft_wal_fsync_duration_seconds_bucket{instance="a", le="+Inf"}', values: "0+100x20"}
      - {series: 'smtpraft_wal_fsync_duration_seconds_bucket{instance="b", le="0.0016"}', values: "0+100x20"}
      - {series: 'smtpraft_wal_fsync_duration_seconds_bucket{instance="b", le="+Inf"}', values: "0+100x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: SmtpraftHighFsyncDurations
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "Syncs of the log of a take 97.28ms (p99)"
              description: "The disk decides how fast mail is taken. Give the log a disk of its own, or a faster one."

  - name: little room, and an interpreter alone
    interval: 1m
    input_series:
      - {series: 'smtpraft_disk_free_bytes{instance="a"}', values: "5x20"}
      - {series: 'smtpraft_disk_size_bytes{instance="a"}', values: "100x20"}
      - {series: 'smtpraft_build_info{instance="a", compiled="no"}', values: "1x20"}
      - {series: 'smtpraft_build_info{instance="b", compiled="yes"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 10m
        alertname: SmtpraftDiskSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "5% of the disk of a is free"
              description: "When it is full the node answers 452."
      - eval_time: 10m
        alertname: SmtpraftNotCompiled
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, compiled: "no"}
            exp_annotations:
              summary: "a runs without the compiled half"
              description: "Correct, but slow: install a wheel for its platform."

  - name: a queue that grows for long
    interval: 1m
    input_series:
      - {series: 'smtpraft_queue_messages{job="smtpraft", instance="a", state="deferred"}', values: "0+60x100"}
      - {series: 'smtpraft_queue_messages{job="smtpraft", instance="b", state="deferred"}', values: "0+60x100"}
    alert_rule_test:
      - {eval_time: 30m, alertname: SmtpraftQueueGrowing}
      - eval_time: 80m
        alertname: SmtpraftQueueGrowing
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft}
            exp_annotations:
              summary: "The queue has grown for half an hour"
              description: "More comes in than goes out. See smtpraft queue list and the destinations on the status page."

  - name: a node with other domains, for longer than reloading all nodes takes
    interval: 1m
    input_series:
      - {series: 'smtpraft_settings_differ{job="smtpraft", instance="a", member="c", setting="smtp.local_domains"}', values: "1x20"}
      - {series: 'smtpraft_settings_differ{job="smtpraft", instance="b", member="c", setting="smtp.local_domains"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 5m, alertname: SmtpraftNodesDiffer}
      - eval_time: 15m
        alertname: SmtpraftNodesDiffer
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft, member: c, setting: smtp.local_domains}
            exp_annotations:
              summary: "c differs from the other nodes in smtp.local_domains"
              description: "Mail may be deferred. `smtpraft status` shows the difference; correct the file and reload."

  - name: a history that cannot be written, on one node for long
    interval: 1m
    input_series:
      - {series: 'smtpraft_history_failing{instance="a"}', values: "1x20"}
      - {series: 'smtpraft_history_failing{instance="b"}', values: "1x5 0x15"}
    alert_rule_test:
      - {eval_time: 5m, alertname: SmtpraftHistoryFailing}
      - eval_time: 15m
        alertname: SmtpraftHistoryFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a cannot write its history of mail"
              description: "Mail is not affected, but `smtpraft trace` may miss some. The node's log says why."

  - name: mailbox copies that are missing, for an hour after the last
    interval: 1m
    input_series:
      - {series: 'smtpraft_mailbox_copies_missed_total{instance="a"}', values: "0x10 3x80"}
    alert_rule_test:
      - {eval_time: 5m, alertname: SmtpraftMailboxCopiesMissing}
      - eval_time: 15m
        alertname: SmtpraftMailboxCopiesMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a could not write some mailbox copies"
              description: "Mail is delivered, but only the mail store has it. `smtpraft status` says why."
      - {eval_time: 80m, alertname: SmtpraftMailboxCopiesMissing}

  - name: a first certificate that cannot be ordered
    interval: 1m
    input_series:
      - {series: 'smtpraft_acme_failed{instance="a", name="mx.example.org"}', values: "1x70"}
      - {series: 'smtpraft_acme_issued{instance="a", name="mx.example.org"}', values: "0x70"}
    alert_rule_test:
      - {eval_time: 20m, alertname: SmtpraftAcmeNotIssued}
      - {eval_time: 40m, alertname: SmtpraftAcmeFailed}
      - eval_time: 40m
        alertname: SmtpraftAcmeNotIssued
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, name: mx.example.org}
            exp_annotations:
              summary: "a has no certificate for mx.example.org yet"
              description: "Clients see a self-signed one. `smtpraft check cert` says why."
      - eval_time: 65m
        alertname: SmtpraftAcmeFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, name: mx.example.org}
            exp_annotations:
              summary: "a cannot order its certificate for mx.example.org"
              description: "It keeps trying. `smtpraft check cert` says why the order fails."

  - name: a relay that refuses the sender, until the route is corrected and the kept mail is released
    interval: 15s
    input_series:
      - {series: 'smtpraft_route_trouble_messages{instance="a", route="smtp://relay:25", reply="554 No", level="critical"}', values: "0 1 1 0 0"}
      - {series: 'smtpraft_queue_kept_messages{job="smtpraft", instance="a"}', values: "0 25 25 25 0"}
      - {series: 'smtpraft_queue_kept_messages{job="smtpraft", instance="b"}', values: "0 25 25 25 0"}
      - {series: 'smtpraft_queue_kept_messages{job="shop", instance="c"}', values: "3x4"}
      - {series: 'smtpraft_queue_kept_routine_messages{job="shop", instance="c"}', values: "3x4"}
    alert_rule_test:
      - eval_time: 15s
        alertname: SmtpraftRouteRefuses
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, level: critical, route: "smtp://relay:25", reply: 554 No}
            exp_annotations:
              summary: "Mail of a does not leave by smtp://relay:25"
              description: "`smtpraft status` says what to do. The reply: 554 No"
      - eval_time: 15s
        alertname: SmtpraftMailKept
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft}
            exp_annotations:
              summary: "Messages that failed, and whose senders could not be told: 25"
              description: "They are kept for a week. If a relay refuses the sender, set `send_as` on its route. Then run `smtpraft queue release --state kept`."
      - {eval_time: 45s, alertname: SmtpraftRouteRefuses}
      - {eval_time: 1m, alertname: SmtpraftMailKept}

  - name: bounces to forged senders fail, and nothing is critical
    interval: 15s
    input_series:
      - {series: 'smtpraft_route_trouble_messages{instance="a", route="smtp://relay:25", reply="554 No", level="warning"}', values: "1x4"}
      - {series: 'smtpraft_mail_lost_recently{job="smtpraft", instance="a", senders="users"}', values: "0x4"}
      - {series: 'smtpraft_mail_lost_recently{job="smtpraft", instance="a", senders="strangers"}', values: "1x4"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SmtpraftRouteRefuses}
      - {eval_time: 1m, alertname: SmtpraftKeptMailDeleted}
      - eval_time: 1m
        alertname: SmtpraftRouteBounces
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, level: warning, route: "smtp://relay:25", reply: 554 No}
            exp_annotations:
              summary: "smtp://relay:25 refuses or defers much of the mail of a"
              description: "`smtpraft status` says what to do. The reply: 554 No"
      - eval_time: 1m
        alertname: SmtpraftStrangersMailLost
        exp_alerts:
          - exp_labels: {severity: warning, job: smtpraft}
            exp_annotations:
              summary: "Mail from strangers failed, and no sender could be told"
              description: "If a relay refuses the sender, set `send_as` on its route. If the senders are forged, refuse their mail when it arrives."

  - name: a used-up quota, kept mail that is deleted, and mail without a route
    interval: 15s
    input_series:
      - {series: 'smtpraft_routes_deferring{instance="a"}', values: "1 0"}
      - {series: 'smtpraft_mail_lost_recently{job="smtpraft", instance="a", senders="users"}', values: "1 0"}
      - {series: 'smtpraft_delivery_unrouted{instance="a"}', values: "1 0"}
    alert_rule_test:
      - eval_time: 0s
        alertname: SmtpraftRelayDefers
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "A relay defers all mail of a, because of our quota or account"
              description: "The mail waits. Wait until the quota is renewed, or have the provider raise it or unblock the account."
      - eval_time: 0s
        alertname: SmtpraftKeptMailDeleted
        exp_alerts:
          - exp_labels: {severity: critical, job: smtpraft}
            exp_annotations:
              summary: "Kept mail was deleted: it had waited for a week, or too much was kept"
              description: "Its senders do not know. `smtpraft status` has the last reply, and `smtpraft trace` finds the messages."
      - eval_time: 0s
        alertname: SmtpraftNoRoute
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a puts mail for other domains into its own Maildirs"
              description: "Add a route for `*` to `delivery.routes`, or add your own domains to `smtp.local_domains`."
      - {eval_time: 15s, alertname: SmtpraftRelayDefers}
      - {eval_time: 15s, alertname: SmtpraftKeptMailDeleted}
      - {eval_time: 15s, alertname: SmtpraftNoRoute}

  - name: a Dovecot that is down, beside one that restarts
    interval: 15s
    input_series:
      - {series: 'smtpraft_logins_failing{instance="a"}', values: "0 1 1 1 0"}
      - {series: 'smtpraft_logins_failing{instance="b"}', values: "0 0 0 1 0"}
    alert_rule_test:
      - eval_time: 45s
        alertname: SmtpraftLoginsFail
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: "Logins fail on a: Dovecot does not check them"
              description: "Start or repair Dovecot, or correct `auth.users`. `smtpraft status` has the reason."
      - {eval_time: 1m, alertname: SmtpraftLoginsFail}
