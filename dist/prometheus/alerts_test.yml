# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: each rule fires
    interval: 1m
    input_series:
      - {series: 'up{job="web",instance="a",always="yes"}', values: '1x10 0x30'}
      - {series: 'fyrd_members{job="web",instance="a",status="alive"}', values: '3x40'}
      - {series: 'fyrd_members{job="web",instance="b",status="alive"}', values: '2x40'}
      - {series: 'fyrd_members{job="web",instance="a",status="failed"}', values: '1x40'}
      - {series: 'fyrd_site_silent{job="web",instance="a",site="west"}', values: '1x40'}
      - {series: 'fyrd_packets_total{job="web",instance="b",direction="in"}', values: '9x40'}
      - {series: 'fyrd_isolated{job="web",instance="b"}', values: '1x40'}
      - {series: 'fyrd_health_score{job="web",instance="b"}', values: '4x40'}
      - {series: 'fyrd_primary_key_info{job="web",instance="a",fingerprint="aa"}', values: '1x40'}
      - {series: 'fyrd_primary_key_info{job="web",instance="b",fingerprint="bb"}', values: '1x40'}
      - {series: 'fyrd_rejected_sender{job="web",instance="a",address="10.0.0.9"}', values: '1x40'}
      - {series: 'fyrd_snapshot_degraded{job="web",instance="a"}', values: '1x40'}
      - {series: 'fyrd_panics_total{job="web",instance="a"}', values: '1x40'}
      - {series: 'fyrd_template_current{job="web",instance="a",file="/var/lib/fyrd/nginx.conf"}', values: '0x40'}
      - {series: 'fyrd_handler_runs_total{job="web",instance="a",handler="user=x",result="failed"}', values: '0x20 1x20'}
      - {series: 'fyrd_check_passing{job="web",instance="a",check="web"}', values: '0x40'}
    promql_expr_test:
      - {expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))', eval_time: 25m, exp_samples: [{value: 14}]}

  - name: failed members are named, and still counted if their names are not scraped
    interval: 1m
    input_series:
      - {series: 'fyrd_members{job="web",instance="a",status="failed"}', values: '2x10'}
      - {series: 'fyrd_member_failed{job="web",instance="a",member="web2"}', values: '1x10'}
      - {series: 'fyrd_member_failed{job="web",instance="b",member="web2"}', values: '1x10'}
      - {series: 'fyrd_member_failed{job="web",instance="a",member="web1"}', values: '1x10'}
      - {series: 'fyrd_members{job="db",instance="c",status="failed"}', values: '3x10'}
    alert_rule_test:
      - alertname: FyrdMemberFailed
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: web, severity: warning}
            exp_annotations:
              summary: 2 members of web have failed, including web1, web2
              description: &failed "`fyrd members -status=failed` lists them. If a host will not return, remove it with `fyrd force-leave NAME`."
          - exp_labels: {job: db, severity: warning}
            exp_annotations: {summary: 3 members of db have failed, description: *failed}

  - name: a host key that nobody has confirmed, and one that was confirmed in time
    interval: 1m
    input_series:
      - {series: 'fyrd_host_key_problems{job="web",instance="a"}', values: '1x70'}
      - {series: 'fyrd_host_key_problems{job="web",instance="b"}', values: '2x70'}
      - {series: 'fyrd_host_key_problems{job="db",instance="c"}', values: '1x30 0x40'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdHostKeysNotReady",alertstate="firing"})', eval_time: 50m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="FyrdHostKeysNotReady",alertstate="firing"})', eval_time: 65m, exp_samples: [{value: 1}]}

  - name: a host that has missed the last step of turning encryption on
    interval: 1m
    input_series:
      - {series: 'fyrd_encryption_step{job="web",instance="a"}', values: '1x10 2x60'}
      - {series: 'fyrd_encryption_step{job="web",instance="b"}', values: '1x10 2x10 3x50'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdEncryptionUnfinished",alertstate="firing"})', eval_time: 50m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="FyrdEncryptionUnfinished",alertstate="firing"})', eval_time: 65m, exp_samples: [{value: 1}]}

  - name: a drain that was forgotten
    interval: 1m
    input_series:
      - {series: 'fyrd_drained{job="web",instance="a"}', values: '1x1500'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdDrained",alertstate="firing"})', eval_time: 23h, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="FyrdDrained",alertstate="firing"})', eval_time: 1441m, exp_samples: [{value: 1}]}

  - name: a host whose packets are lost on their way out
    interval: 1m
    input_series:
      - {series: 'fyrd_members{job="web",instance="a",status="alive"}', values: '3x40'}
      - {series: 'fyrd_packets_total{job="web",instance="a",direction="in"}', values: '0+9x40'}
      - {series: 'fyrd_probe_rtt_seconds_count{job="web",instance="a"}', values: '9x40'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdUdpClosed",alertstate="firing"})', eval_time: 25m, exp_samples: [{value: 1}]}

  - name: a host with the wrong key, which all others reject, and a single bad packet
    interval: 1m
    input_series:
      - {series: 'fyrd_rejected_sender{job="web",instance="a",address="10.0.0.9"}', values: '1x40'}
      - {series: 'fyrd_rejected_sender{job="web",instance="b",address="10.0.0.9"}', values: '1x40'}
      - {series: 'fyrd_rejected_sender{job="web",instance="c",address="10.0.0.9"}', values: '1x40'}
      - {series: 'fyrd_rejected_sender{job="web",instance="c",address="10.0.0.8"}', values: '1x10'}
    alert_rule_test:
      - alertname: FyrdPacketsRejected
        eval_time: 25m
        exp_alerts:
          - exp_labels: {job: web, address: 10.0.0.9, severity: warning}
            exp_annotations:
              summary: 3 agents of web reject packets from 10.0.0.9
              description: That host uses a different key or label, or no encryption. See the agent logs for the reason.

  - name: a handler that fails before the first scrape, and again between a restart and the next scrape
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="web",instance="a"}', values: '100x30 1900x30'}
      - {series: 'fyrd_handler_runs_total{job="web",instance="a",handler="user=x",result="failed"}', values: '1x60'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdHandlerFailing"})', eval_time: 5m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertname="FyrdHandlerFailing"})', eval_time: 25m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="FyrdHandlerFailing"})', eval_time: 35m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertname="FyrdHandlerFailing"})', eval_time: 55m, exp_samples: []}

  - name: members restart one after the other, and agents are not scraped at the same moment
    interval: 1m
    input_series:
      - {series: 'fyrd_members{job="web",instance="a",status="alive"}', values: '9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8'}
      - {series: 'fyrd_members{job="web",instance="b",status="alive"}', values: '8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9 8 9'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FyrdMembersInconsistent"})', eval_time: 25m, exp_samples: []}

  - name: a cluster that is well
    interval: 1m
    input_series:
      - {series: 'up{job="web",instance="a",always="yes"}', values: '1x40'}
      - {series: 'up{job="web",instance="autoscaled"}', values: '0x40'}
      - {series: 'fyrd_members{job="web",instance="a",status="alive"}', values: '3x40'}
      - {series: 'fyrd_members{job="web",instance="b",status="alive"}', values: '3x40'}
      - {series: 'fyrd_members{job="other",instance="c",status="alive"}', values: '9x40'}
      - {series: 'fyrd_members{job="one",instance="d",status="alive"}', values: '1x40'}
      - {series: 'fyrd_members{job="web",instance="a",status="failed"}', values: '0x40'}
      - {series: 'fyrd_packets_total{job="web",instance="a",direction="in"}', values: '0+9x40'}
      - {series: 'fyrd_probe_rtt_seconds_count{job="web",instance="a"}', values: '0+9x40'}
      - {series: 'fyrd_packets_total{job="one",instance="d",direction="in"}', values: '0x40'}
      - {series: 'fyrd_isolated{job="web",instance="b"}', values: '0x40'}
      - {series: 'fyrd_health_score{job="web",instance="b"}', values: '0x40'}
      - {series: 'fyrd_primary_key_info{job="web",instance="a",fingerprint="aa"}', values: '1x40'}
      - {series: 'fyrd_primary_key_info{job="web",instance="b",fingerprint="aa"}', values: '1x40'}
      - {series: 'fyrd_primary_key_info{job="other",instance="c",fingerprint="bb"}', values: '1x40'}
      - {series: 'fyrd_template_current{job="web",instance="a",file="/var/lib/fyrd/nginx.conf"}', values: '1x3 0x3 1x34'}
      - {series: 'fyrd_snapshot_degraded{job="web",instance="a"}', values: '0x40'}
      - {series: 'fyrd_panics_total{job="web",instance="a"}', values: '0x40'}
      - {series: 'process_start_time_seconds{job="web",instance="a"}', values: '100x40'}
      - {series: 'fyrd_handler_runs_total{job="web",instance="a",handler="user=x",result="done"}', values: '0+1x40'}
      - {series: 'fyrd_handler_runs_total{job="web",instance="a",handler="user=x",result="failed"}', values: '2x40'}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 40m, exp_samples: []}
