# Unit tests of the alerts that need days. In the short steps of rules_test.yml they would be slow.
rule_files: [rules.yml]
evaluation_interval: 1h

tests:
  - name: backups never begin
    interval: 1h
    input_series:
      - {series: 'understudy_last_backup_timestamp_seconds{cluster="main",instance="m1"}', values: '0x52'}
    promql_expr_test:
      - {eval_time: 47h, expr: 'ALERTS{alertname=~"UnderstudyBackup.*"}'}
      - eval_time: 49h
        expr: ALERTS{alertname=~"UnderstudyBackup.*"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyBackupMissing",alertstate="firing",cluster="main",severity="ticket"}'}
