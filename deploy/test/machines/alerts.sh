# The scenarios for alerts and failed backups, on two machines with a bucket. ./run sources this file inside its namespaces.

# The hook runs in the monitor's sandbox, where only the data directory is writable.
events_file=/var/lib/understudy/monitor/hook-events
# An alert takes a minute and up to two of the monitor's checks, so none is pending after this many seconds.
alert_delay=75

# record_events MACHINE
record_events() {
  printf '#!/bin/sh\nprintf "%%s\\n" "$(cat)" >>%s\n' $events_file | on "$1" install -m 755 /dev/stdin /usr/local/bin/record-event
  on "$1" "install -o understudy -m 600 /dev/null $events_file
    echo UNDERSTUDY_HOOK_COMMAND=/usr/local/bin/record-event >>/etc/understudy/monitor.env
    systemctl restart understudy-monitor"
}

# events KIND prints all machines' events in order of time. It reads their disks, because a machine may be off.
events() { cat /run/machines/*/root$events_file | grep "\"event\":\"$1\"" | sed -E 's/.*"at":"([^"]*)".*/\1 &/' | sort || true; }
count_events() { events "$1" | wc -l; }

# check_alerts UNHEALTHY HEALTHY checks the numbers of events so far.
check_alerts() {
  [ "$(count_events unhealthy) $(count_events healthy)" = "$1 $2" ] ||
    fail "expected $1 unhealthy and $2 healthy events, but got: $(events '\(un\)\?healthy')"
}

# await_alert KIND COUNT
await_alert() {
  local deadline=$((SECONDS + 180))
  until [ "$(count_events "$1")" -ge "$2" ]; do
    [ $SECONDS -lt $deadline ] || fail "no $1 event within three minutes: $(on app1 understudy status)"
    sleep 1
  done
  step "  $(events "$1" | tail -1 | grep -oP '"text":"\K(\\.|[^"])*')"
}

# alerts_once PATTERN FAULT CURE expects one unhealthy event whose text matches PATTERN, and one healthy event after CURE.
alerts_once() {
  local before
  before=$(count_events healthy)
  $2
  await_alert unhealthy $((before + 1))
  events unhealthy | tail -1 | grep -qE "\"text\":\"[^\"]*($1)" || fail "the alert does not mention '$1'"
  sleep $alert_delay
  check_alerts $((before + 1)) "$before"

  $3
  await_alert healthy $((before + 1))
  check_alerts $((before + 1)) $((before + 1))
}

# A map counts as full only while it rejects writes, so the writer continues.
fill_map() {
  on app1 'cat >fill' <<'END'
for i in $(seq 1000); do understudy put "filler/$i" "$(printf %100000s)" || sleep 2; done
END
  succeeds app1 systemd-run --unit filler sh /srv/fill
}
empty_map() { succeeds app1 'systemctl stop filler; for i in 1 2 3 4 5; do understudy delete filler/$i; done'; }

# route_to_bucket add|delete
route_to_bucket() {
  local m
  for m in app1 app2; do ip -n $m route "$1" blackhole 10.0.0.9; done
}

# follower prints the machine whose monitor is not the leader.
follower() { if on app1 understudy status | grep -E '^\S+ +monitor .*leader.* 10\.0\.0\.1' >/dev/null; then echo app2; else echo app1; fi; }

# backup_fails MACHINE distinguishes a failure from a hang, for which timeout exits with 124.
backup_fails() { expect '^exit 1$' "$1" 'timeout 60 systemctl start understudy-backup || echo exit $?'; }

# break_backup MACHINE
break_backup() {
  on "$1" 'echo UNDERSTUDY_BACKUP_DEST=/missing/folder >>/etc/understudy/backup.env'
  backup_fails "$1"
}

# fix_backup MACHINE
fix_backup() { succeeds "$1" 'sed -i /missing/d /etc/understudy/backup.env; timeout 60 systemctl start understudy-backup'; }

set_up_alerts() {
  step "a store, init --bucket and join"
  start_store
  set_up_pair "$1"
  log_in app1
  await_pair
}

alerts() {
  local m
  set_up_alerts alerts
  for m in app1 app2; do
    record_events $m
    await_pair
  done

  step "a rolling upgrade, which also limits the maps' size"
  for m in app1 app2; do
    on $m 'echo UNDERSTUDY_MAX_BYTES=4MiB >>/etc/understudy/node.env'
    install $m "$version" --reinstall
    await_pair
  done
  make_primary app1
  sleep $alert_delay
  check_alerts 0 0

  m=$(follower)
  step "a failing backup on $m, whose monitor is the follower"
  alerts_once backup "break_backup $m" "fix_backup $m"
  step "a lost standby"
  alerts_once app2 'power_off app2' 'power_on app2'
  step "a lost bucket"
  alerts_once bucket 'route_to_bucket add' 'route_to_bucket delete'
  step "a full map"
  alerts_once 'size limit' fill_map empty_map

  sleep $alert_delay
  check_alerts 4 4
}

# start_receiver plays the chat service and the dead man's switch. It exits with the namespaces.
start_receiver() {
  python3 -u - >"$work/received" 2>"$work/receiver.console" <<'END' &
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
        self.send_response(200)
        self.end_headers()

    do_GET = do_POST

HTTPServer(("10.0.0.9", 9100), Handler).serve_forever()
END
  disown
  await "the receiver has started" curl --noproxy '*' -fm 5 10.0.0.9:9100
}

# follow_alerts_guide MACHINE TEXT runs the guide's code block that contains TEXT.
follow_alerts_guide() {
  local block
  block=$(code_block docs/monitoring.md "$2" | sed -E 's,https://(CHAT|SWITCH),http://10.0.0.9:9100,')
  succeeds "$1" "$block"
}

# alerts_guide follows "Alerts" in docs/monitoring.md.
alerts_guide() {
  local m event cron_job='cut -d " " -f 7- /etc/cron.d/understudy | sh'
  set_up_alerts guide
  start_receiver
  for m in app1 app2; do
    follow_alerts_guide $m UNDERSTUDY_WEBHOOK
    await_pair
  done
  make_primary app1
  succeeds app1 understudy user remove shop # Only await_pair needed it, and the guide's application has the same name.

  step "the cron job pings only while the proxy works"
  succeeds app1 "$(redis_guide 'proxy --install')"
  follow_alerts_guide app1 /etc/cron.d
  await "the cron job succeeds" on app1 "$cron_job"
  succeeds app1 "systemctl stop understudy-proxy@shop.{socket,service}; ! $cron_job"
  [ "$(grep -c ^/PING "$work/received")" = 1 ] || fail "expected one ping: $(cat "$work/received")"
  succeeds app1 systemctl start understudy-proxy@shop # A stopped proxy would keep the cluster unhealthy.
  await "the proxy is healthy" on app1 understudy health

  step "the test sends two messages"
  follow_alerts_guide app2 'systemctl stop understudy-node'
  grep '^/HOOK .*"event":"unhealthy"' "$work/received" || fail "no message arrived during the pause"
  await "the second message arrives" grep '^/HOOK .*"event":"healthy"' "$work/received"
}

await_failed_backup() {
  local m
  for m in app1 app2; do await "$m reports the backup" on $m 'understudy status | grep BACKUP_FAILED'; done
}

# A warning does not change the exit code that await_pair checks.
await_no_failed_backup() {
  local m
  await_pair
  for m in app1 app2; do await "$m reports no backup" on $m \
    'test ! -e /var/lib/understudy/monitor/backup-failed && understudy status | grep ^HEALTHY'; done
}

# override_backup MACHINE [SETTING...] replaces the service's drop-in.
override_backup() {
  printf '%s\n' '[Service]' "${@:2}" | on "$1" install -D -m 644 /dev/stdin /run/systemd/system/understudy-backup.service.d/test.conf
  on "$1" 'systemctl daemon-reload; systemctl reset-failed'
}

# start_slow_backup MACHINE [SETTING...]
start_slow_backup() {
  override_backup "$@" ExecStart= 'ExecStart=sleep 999'
  succeeds "$1" systemctl start --no-block understudy-backup
  await "the backup runs" on "$1" "pgrep -fx 'sleep 999'"
}

# await_retry MACHINE active|inactive
await_retry() { await "the retry is $2" on "$1" "systemctl is-active understudy-backup-retry.timer | grep -x $2"; }

# recover_backup MACHINE expects a reported failure, which a successful backup then clears.
recover_backup() {
  await_failed_backup
  override_backup "$1"
  fix_backup "$1"
  await_no_failed_backup
  await_retry "$1" inactive
}

failed_backups() {
  local m
  set_up_alerts backups
  for m in app1 app2; do
    step "a mistake in backup.env on $m"
    break_backup $m
    await_retry $m active
    backup_fails $m
    recover_backup $m
  done

  step "the service cannot start, times out, is killed, or cannot prune"
  override_backup app1 EnvironmentFile=/missing
  backup_fails app1
  recover_backup app1
  start_slow_backup app1 TimeoutStartSec=5
  recover_backup app1
  start_slow_backup app1
  on app1 'kill -KILL "$(systemctl show --value --property MainPID understudy-backup)"'
  recover_backup app1
  override_backup app1 ExecStart= 'ExecStart=sh -c "exit 5"'
  backup_fails app1
  await_failed_backup
  await_retry app1 inactive
  recover_backup app1

  step "an upgrade and a reboot interrupt a backup"
  start_slow_backup app1
  install app1 "$version" --reinstall
  await_retry app1 active
  succeeds app1 systemctl is-active understudy-backup.timer
  await_no_failed_backup
  start_slow_backup app1
  shut_down app1
  power_on app1
  await_no_failed_backup

  step "a failure outlasts a reboot, until a retry succeeds"
  break_backup app2
  await_failed_backup
  shut_down app2
  power_on app2
  await_failed_backup
  on app2 'sed -i s/=1h/=5s\\nAccuracySec=1s/ /usr/lib/systemd/system/understudy-backup-retry.timer; systemctl daemon-reload'
  backup_fails app2
  await "two retries have failed" on app2 '[ "$(journalctl -b -t understudy-backup | grep -c /missing/folder)" -ge 3 ]'
  on app2 sed -i /missing/d /etc/understudy/backup.env
  await_no_failed_backup

  step "the schedule is disabled"
  break_backup app1
  await_failed_backup
  succeeds app1 systemctl disable --now understudy-backup.timer
  await_no_failed_backup
  await_retry app1 inactive
}
