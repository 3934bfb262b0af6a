# Alerts for agents that Prometheus scrapes at -http-addr. docs/monitoring.md has the scrape configuration and says what to
# do. Each rule compares the agents of one job, so scrape each cluster as a job of its own.
groups:
  - name: fyrd
    rules:
      # Agents are not scraped at the same moment, so single samples differ whenever members join or leave.
      - alert: FyrdMembersInconsistent
        expr: >-
          max by (job) (min_over_time(fyrd_members{status="alive"}[5m]))
          > min by (job) (max_over_time(fyrd_members{status="alive"}[5m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Agents of {{ $labels.job }} see different numbers of live members
          description: The network may be partitioned. Compare `fyrd members` on the agents with the lowest and the highest count.
      - alert: FyrdMemberFailed
        expr: max by (job) (fyrd_members{status="failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          # The names are not labels, so that a large outage is still one alert.
          summary: >-
            {{ $value }} members of {{ $labels.job }} have failed
            {{- range $i, $row := printf "topk(8, count by (member) (fyrd_member_failed{job=%q}))" $labels.job | query | sortByLabel "member" }}
            {{- if $i }},{{ else }}, including{{ end }} {{ $row.Labels.member }}{{ end }}
          description: "`fyrd members -status=failed` lists them. If a host will not return, remove it with `fyrd force-leave NAME`."
      # An isolated site reports all other sites as silent, if Prometheus can reach it.
      - alert: FyrdSiteSilent
        expr: count by (job, site) (fyrd_site_silent == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} agents of {{ $labels.job }} have lost contact with all hosts of site {{ $labels.site }}"
          description: The link to the site is down, or the whole site is offline.
      # Needs the label `always` from the scrape configuration. Members without the tag may leave for good.
      - alert: FyrdMemberMissing
        expr: up{always="yes"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} should always be up, but its agent does not answer"
          description: The agent has left, has failed or cannot be reached over HTTP. `fyrd members` shows which.
      - alert: FyrdIsolated
        expr: fyrd_isolated == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The agent at {{ $labels.instance }} is isolated
          description: It has lost contact with the other members, so its member list may be out of date.
      # If only outgoing packets are lost, others still arrive, but no ping is answered.
      - alert: FyrdUdpClosed
        expr: >-
          count by (job, instance) (
            rate(fyrd_packets_total{direction="in"}[5m]) == 0
            or rate(fyrd_probe_rtt_seconds_count[5m]) == 0
          )
          and on (job, instance) fyrd_members{status="alive"} > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: UDP is blocked between the agent at {{ $labels.instance }} and the other members
          description: Members are probed over TCP only, and events and updates are delayed. Open the gossip port (7946) for UDP in both directions.
      - alert: FyrdUnhealthy
        expr: fyrd_health_score > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} is missing probe responses
          description: The host is overloaded or stalls, or its network is dropping packets (Lifeguard local health score).
      - alert: FyrdKeysDiffer
        expr: count by (job) (count by (job, fingerprint) (fyrd_primary_key_info)) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Agents of {{ $labels.job }} encrypt with different keys
          description: If a host has missed a rotation, run `fyrd keys export` on a host that took part in the rotation, and pipe the key to `fyrd keys recover` on the host that lacks it. Otherwise a rotation is unfinished. List the keys with `fyrd keys list`, then run `fyrd keys rotate KEY` with the key to keep.
      - alert: FyrdEncryptionUnfinished
        expr: fyrd_encryption_step < 3
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} has a key but still accepts plaintext
          description: Anyone who can reach it can send events to the whole cluster. `fyrd info` names the next step.
      # One alert for the host that sends, however many agents reject it.
      - alert: FyrdPacketsRejected
        expr: count by (job, address) (fyrd_rejected_sender)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} agents of {{ $labels.job }} reject packets from {{ $labels.address }}"
          description: That host uses a different key or label, or no encryption. See the agent logs for the reason.
      - alert: FyrdHostKeysNotReady
        expr: count by (job) (fyrd_host_key_problems > 0)
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} agents of {{ $labels.job }} could not reach all hosts in a key rotation that excludes a stolen host"
          description: >-
            `fyrd keys hosts` lists the problems. If you have reinstalled a host, run that command there, and take the fingerprint
            from the line `this host`. Then run `fyrd keys trust FINGERPRINT` on any other host.
      - alert: FyrdSnapshotDegraded
        expr: fyrd_snapshot_degraded == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} cannot write its snapshot
          description: "`fyrd info` shows the reason, most likely a full or failing disk. A restart would lose all changes since the last flush."
      # The damage lasts until a restart, which also resets the counter.
      - alert: FyrdPanicked
        expr: fyrd_panics_total > 0
        labels: {severity: warning}
        annotations:
          summary: The agent at {{ $labels.instance }} has caught an internal error
          description: Its state may be inconsistent. Restart it, and report the panic in its log as a bug.
      - alert: FyrdCheckFailing
        expr: fyrd_check_passing == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Check {{ $labels.check }} on {{ $labels.instance }} is failing, so the host is out of service
          description: "`fyrd info` on that host shows the reason, and the first and last line that the check printed."
      - alert: FyrdDrained
        expr: fyrd_drained == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been out of service for a day"
          description: "`fyrd members` shows the reason in the drain tag. Run `fyrd drain -off` on that host to return it to service."
      - alert: FyrdTemplateOutdated
        expr: fyrd_template_current == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} is out of date"
          description: "A load balancer that reads the file sends requests to drained and dead hosts, and none to new ones. `fyrd info` on that host shows the reason."
      # `increase` ignores a counter's value at the first scrape. So for an agent that was not scraped 15 minutes ago,
      # or has restarted since, all failures count.
      - alert: FyrdHandlerFailing
        expr: >-
          sum by (job, instance, handler) (
            (
              fyrd_handler_runs_total{result!="done"}
              unless on (job, instance) (process_start_time_seconds == process_start_time_seconds offset 15m)
            )
            or increase(fyrd_handler_runs_total{result!="done"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: A handler on {{ $labels.instance }} is failing, timing out or dropping events
          description: "Filter and program: {{ $labels.handler }}. See the agent log for its output."
