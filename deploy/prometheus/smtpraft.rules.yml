# Alerts for a cluster of smtpraft nodes scraped as job="smtpraft".
# `smtpraft help manual troubleshooting` says what to do about each.
# Check with: promtool check rules smtpraft.rules.yml; promtool test rules smtpraft.rules.test.yml
groups:
  - name: smtpraft
    rules:
      - alert: SmtpraftNodeDown
        expr: up{job="smtpraft"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The others go on while a majority is there. Start it again, or replace it."

      - alert: SmtpraftInsufficientMembers
        expr: sum by (job) (up{job="smtpraft"}) < (count by (job) (up{job="smtpraft"}) + 1) / 2
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes answer: less than a majority"
          description: "No mail is accepted without a majority; nothing that was accepted is lost. Bring nodes back."

      - alert: SmtpraftNoLeader
        expr: smtpraft_raft_has_leader == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: "It answers 451 to its clients. Is a majority running, and can the nodes reach each other?"

      - alert: SmtpraftNoQuorum
        expr: smtpraft_raft_has_quorum == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot commit"
          description: "No majority in contact, or it is stalled, or its disk is full or not healed yet: see smtpraft status."

      - alert: SmtpraftNotReady
        # The checks that are left out have alerts of their own, or are part of a stop.
        expr: max_over_time(smtpraft_ready_check_failed{check!~"quorum|room|not-draining"}[30s]) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no mail: its check {{ $labels.check }} fails"
          description: "`smtpraft status` has the reason and the remedy."

      - alert: SmtpraftFilterFailing
        expr: sum by (job, instance, filter) (increase(smtpraft_filter_verdicts_total{verdict="fail"}[10m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The filter {{ $labels.filter }} fails on {{ $labels.instance }}"
          description: "Such mail is deferred, or passes unchecked. The node's log says why, in lines with verdict=fail."

      - alert: SmtpraftHighNumberOfLeaderChanges
        expr: increase(smtpraft_raft_leader_changes_total[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} changes of leader in 15 minutes"
          description: "Look at disk latency, the network between the nodes, and smtpraft_loop_lag_seconds."

      - alert: SmtpraftMemberCommunicationSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, peer, le)
          (rate(smtpraft_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Heartbeats of {{ $labels.instance }} to {{ $labels.peer }} take {{ $value | humanizeDuration }}"
          description: "Near half the election timeout, elections follow. Check the network and the load of both nodes."

      - alert: SmtpraftLeaderContactLost
        expr: smtpraft_raft_leader_last_contact_seconds > 1
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has heard of no leader for {{ $value | humanizeDuration }}"
          description: "It is cut off from the others, or they have no majority."

      - alert: SmtpraftHighNumberOfFailedProposals
        expr: rate(smtpraft_raft_proposals_failed_total[5m]) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Proposals of {{ $labels.instance }} fail: {{ $value | humanize }} a second"
          description: "Its clients were told to come back, or got no answer. Quorum, disk room, or overload."

      - alert: SmtpraftHighFsyncDurations
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(smtpraft_wal_fsync_duration_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of the log of {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)"
          description: "The disk decides how fast mail is taken. Give the log a disk of its own, or a faster one."

      - alert: SmtpraftHighCommitDurations
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(smtpraft_raft_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Commits of {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)"
          description: "A 250 takes at least that long. Compare sync and round-trip times to see which it is."

      - alert: SmtpraftStalled
        expr: smtpraft_raft_stalled == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but does not do its work: {{ $labels.cause }}"
          description: "smtpraft status gives the remedy."

      - alert: SmtpraftDiskSlow
        expr: smtpraft_disk_slow == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "Mail may be delayed. If it leads, `smtpraft leader transfer` moves that work."

      - alert: SmtpraftDiskFull
        expr: smtpraft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has no room for new mail"
          description: "It answers 452, keeps its vote and delivers on. Make room: it resumes by itself."

      - alert: SmtpraftDiskSpaceLow
        expr: smtpraft_disk_free_bytes / smtpraft_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          description: "When it is full the node answers 452."

      - alert: SmtpraftApplyLag
        expr: smtpraft_raft_commit_index - smtpraft_raft_last_applied_index > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} entries behind in applying"
          description: "Its reads and deliveries are late: look at its CPU and disk."

      - alert: SmtpraftQueueGrowing
        expr: >-
          max by (job) (sum by (job, instance) (smtpraft_queue_messages)) > 1000 and
          max by (job) (sum by (job, instance) (deriv(smtpraft_queue_messages[30m]))) > 0.1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The queue has grown for half an hour"
          description: "More comes in than goes out. See smtpraft queue list and the destinations on the status page."

      - alert: SmtpraftQueueOld
        expr: max by (job) (smtpraft_queue_oldest_age_seconds) > 4 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The oldest message waits for {{ $value | humanizeDuration }}"
          description: "smtpraft queue list shows the last reply of its destination."

      - alert: SmtpraftPoisonMessage
        expr: max by (job) (smtpraft_queue_poison_messages) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages held as poison: {{ $value }}"
          description: "Processing them fails. smtpraft queue list shows why; smtpraft queue release ID tries again."

      - alert: SmtpraftRouteRefuses
        expr: smtpraft_route_trouble_messages{level="critical"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Mail of {{ $labels.instance }} does not leave by {{ $labels.route }}"
          description: "`smtpraft status` says what to do. The reply: {{ $labels.reply }}"

      - alert: SmtpraftRouteBounces
        expr: smtpraft_route_trouble_messages{level="warning"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.route }} refuses or defers much of the mail of {{ $labels.instance }}"
          description: "`smtpraft status` says what to do. The reply: {{ $labels.reply }}"

      - alert: SmtpraftRelayDefers
        expr: smtpraft_routes_deferring > 0
        labels: {severity: warning}
        annotations:
          summary: "A relay defers all mail of {{ $labels.instance }}, because of our quota or account"
          description: "The mail waits. Wait until the quota is renewed, or have the provider raise it or unblock the account."

      - alert: SmtpraftMailKept
        expr: max by (job) (smtpraft_queue_kept_messages - smtpraft_queue_kept_routine_messages or smtpraft_queue_kept_messages) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages that failed, and whose senders could not be told: {{ $value }}"
          description: "They are kept for a week. If a relay refuses the sender, set `send_as` on its route. Then run `smtpraft queue release --state kept`."

      - alert: SmtpraftKeptMailDeleted
        expr: max by (job) (smtpraft_mail_lost_recently{senders="users"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "Kept mail was deleted: it had waited for a week, or too much was kept"
          description: "Its senders do not know. `smtpraft status` has the last reply, and `smtpraft trace` finds the messages."

      - alert: SmtpraftStrangersMailLost
        expr: max by (job) (smtpraft_mail_lost_recently{senders="strangers"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "Mail from strangers failed, and no sender could be told"
          description: "If a relay refuses the sender, set `send_as` on its route. If the senders are forged, refuse their mail when it arrives."

      - alert: SmtpraftLoginsFail
        expr: smtpraft_logins_failing == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Logins fail on {{ $labels.instance }}: Dovecot does not check them"
          description: "Start or repair Dovecot, or correct `auth.users`. `smtpraft status` has the reason."

      - alert: SmtpraftNoRoute
        expr: smtpraft_delivery_unrouted == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} puts mail for other domains into its own Maildirs"
          description: "Add a route for `*` to `delivery.routes`, or add your own domains to `smtp.local_domains`."

      - alert: SmtpraftOutcomesUnknown
        expr: increase(smtpraft_smtp_outcomes_unknown_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} closed {{ $value | humanize }} connections without a reply"
          description: "Nobody could tell whether those messages were committed; their clients send them again."

      - alert: SmtpraftAbstains
        expr: smtpraft_raft_abstains == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not vote: its disk lost part of the log"
          description: "It gets it back from the others by itself; if not, see its log for what it lacks."

      - alert: SmtpraftLoopLate
        expr: max_over_time(smtpraft_loop_lag_seconds[1m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} was {{ $value | humanizeDuration }} late"
          description: "Heartbeats wait for it too. The machine has too little CPU, or was stopped."

      - alert: SmtpraftCertificateEnds
        expr: smtpraft_certificate_expiry_seconds < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate for {{ $labels.name }} on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "Mail programs refuse it then. Renew it; the node finds new files by itself."

      - alert: SmtpraftCertificateFailed
        expr: smtpraft_certificate_failed == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its certificate"
          description: "Clients see the one of before. `smtpraft check cert` says why."

      - alert: SmtpraftAcmeFailed
        expr: smtpraft_acme_failed == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot order its certificate for {{ $labels.name }}"
          description: "It keeps trying. `smtpraft check cert` says why the order fails."

      - alert: SmtpraftAcmeNotIssued
        expr: smtpraft_acme_issued == 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no certificate for {{ $labels.name }} yet"
          description: "Clients see a self-signed one. `smtpraft check cert` says why."

      - alert: SmtpraftNodesDiffer
        expr: max by (job, setting, member) (smtpraft_settings_differ) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} differs from the other nodes in {{ $labels.setting }}"
          description: "Mail may be deferred. `smtpraft status` shows the difference; correct the file and reload."

      - alert: SmtpraftHistoryFailing
        expr: smtpraft_history_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its history of mail"
          description: "Mail is not affected, but `smtpraft trace` may miss some. The node's log says why."

      - alert: SmtpraftMailboxCopiesMissing
        expr: increase(smtpraft_mailbox_copies_missed_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not write some mailbox copies"
          description: "Mail is delivered, but only the mail store has it. `smtpraft status` says why."

      - alert: SmtpraftBackupFailed
        expr: max by (job) (smtpraft_backup_failed) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A backup has failed"
          description: "`smtpraft status` says on which node, and why."

      - alert: SmtpraftBackupStale
        expr: min by (job) (smtpraft_backup_stale) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is too old"
          description: "Run `smtpraft backup FILE`, and check that smtpraft-backup.timer runs on a node."

      - alert: SmtpraftNotCompiled
        expr: smtpraft_build_info{compiled="no"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs without the compiled half"
          description: "Correct, but slow: install a wheel for its platform."
