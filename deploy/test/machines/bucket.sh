# The bucket_cluster scenario: two machines, and MinIO at 10.0.0.9. ./run sources this file inside its namespaces.

store=https://10.0.0.9:9000 key_id=understudy key_secret=a-secret-of-the-test

at_store() { curl --noproxy '*' -sS --fail-with-body --max-time 20 --cacert "$work/certs/public.crt" "$@"; }

# start_store starts MinIO and creates the bucket "votes", unless it is running. MinIO exits with the namespaces.
start_store() {
  if [ -d /run/store ]; then return; fi
  mkdir "$work/certs" /run/store
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=store -addext subjectAltName=IP:10.0.0.9 \
    -keyout "$work/certs/private.key" -out "$work/certs/public.crt" 2>/dev/null
  MINIO_ROOT_USER=$key_id MINIO_ROOT_PASSWORD=$key_secret MINIO_BROWSER=off MINIO_UPDATE=off HOME=$work \
    minio server --address 10.0.0.9:9000 --certs-dir "$work/certs" /run/store >"$work/store.console" 2>&1 &
  disown
  await "the store has the bucket" at_store --aws-sigv4 aws:amz:us-east-1:s3 --user $key_id:$key_secret \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -X PUT $store/votes
}

# new_bucket_machine NAME NUMBER creates a machine that trusts the object store's certificate.
new_bucket_machine() {
  new_machine "$1" "$2"
  on "$1" install -D -m 644 /dev/stdin /etc/ssl/certs/store.pem <"$work/certs/public.crt"
}

fault_tolerant='the cluster tolerates the loss of either machine'
# A monitor is ready once the witness object lists it.
is_ready() { request "https://$1:8081/readyz" && request "https://$1:8080/readyz"; }
await_pair() {
  local m
  for m in app1 app2; do
    await "$m is ready" is_ready "$(ip -n $m -4 -oneline address show eth0 | grep -o '10\.0\.0\.[0-9]\b' | head -1)"
    await "$m is healthy" on $m understudy health
  done
}

# set_up_pair [PREFIX]
set_up_pair() {
  local m first="understudy init --bucket $store/votes/${1:-shop} --bucket-key-file key"
  new_bucket_machine app1 1
  new_bucket_machine app2 2
  on app1 "printf '%s\n' $key_id wrong >key"
  expect 'cannot use bucket' app1 "! $first"
  succeeds app1 test ! -e /etc/understudy/secret
  on app1 "printf '%s\n' $key_id $key_secret >key"
  expect "contains the cluster secret and the bucket's access key" app1 "$first"
  expect "$fault_tolerant" app2 understudy join <<<"$(tail -1 "$work/last")"
  for m in app1 app2; do expect '^understudy 600$' $m stat -c "'%U %a'" /etc/understudy/bucket-key; done
}

other_than() { if [ "$1" = app1 ]; then echo app2; else echo app1; fi; }

# make_primary MACHINE
make_primary() {
  [ "$(on "$1" understudy map list | awk '$1 == "default" { print $2 }')" = "$1" ] || succeeds "$1" understudy switchover --to "$1"
  await_pair
}

# cut_power MACHINE
cut_power() {
  power_off "$1"
  await "the other machine is the primary" is_primary "$(other_than "$1")"
  power_on "$1"
  await_pair
}

# reboot_machine MACHINE stops both units in one transaction, as a shutdown does.
reboot_machine() {
  local units='understudy-monitor.service understudy-node.service'
  printf '[Unit]\nConflicts=%s\nAfter=%s\n' "$units" "$units" | on "$1" 'cat >/run/systemd/system/down.target'
  succeeds "$1" systemctl start down.target
  [ "$(on "$1" systemctl show --value --property InactiveEnterTimestampMonotonic understudy-node)" -le \
    "$(on "$1" systemctl show --value --property ActiveExitTimestampMonotonic understudy-monitor)" ] ||
    fail "the monitor of $1 has stopped before its node"
  cut_power "$1"
}

replace_machine() {
  power_off app1
  new_bucket_machine app1 4
  token app2 | expect "$fault_tolerant" app1 understudy join --replace
  grep -q 'alerts and backups: see .*#replace-a-machine' "$work/last" || fail "join does not name the remaining steps"
  await_pair
}

bucket_cluster() {
  local m fault
  step "a store, init --bucket and join"
  start_store
  set_up_pair
  log_in app1
  for fault in cut_power reboot_machine; do
    for m in app1 app2; do
      step "$fault $m, which has the primary"
      make_primary $m
      under_load library under_load "at_10.0.0.$(other_than $m | tr -d ap)" $fault $m
    done
  done
  step "the machine with the primary leaves, and joins again"
  make_primary app1
  under_load library under_load at_10.0.0.2 leave_and_join app1 --force
  await_pair
  step "a new machine, at a new address: join --replace"
  under_load at_10.0.0.2 replace_machine
  step "power loss on the remaining original machine"
  under_load at_10.0.0.4 cut_power app2
}

# backup_guide TEXT [PAGE] prints the code block of docs/backup-restore.md or PAGE that contains TEXT, adapted to the store.
backup_guide() {
  code_block "${2:-docs/backup-restore.md}" "$1" | sed -E "s/^ +//; /^apt /d; s,s3://backups,s3://votes/backups,; s/KEEP=14/KEEP=3/
    s/AKIAEXAMPLE/$key_id/; s/the-secret-of-this-key/$key_secret/; s/eu-central-1/us-east-1/; s,https://HOST,$store,"
}

# bucket_backups follows "Back up to S3", and then "Total loss" with only the bucket and the key file.
bucket_backups() {
  local m settings='set -a; . /etc/understudy/backup.env; BACKUP=$UNDERSTUDY_BACKUP_DEST'
  step "a store, init --bucket, join and an application's map"
  start_store
  set_up_pair lost
  succeeds app1 'understudy map create shop; understudy put session a-secret-value --map shop'

  step "both machines back up to S3 with one key"
  on app1 install /dev/stdin /usr/bin/age-keygen <"$(command -v age-keygen)"
  succeeds app1 "$(backup_guide age-keygen)"
  on app1 cat /etc/understudy/backup-key >"$work/backup-key"
  on app2 'umask 077; cat >/etc/understudy/backup-key' <"$work/backup-key"
  for m in app1 app2; do backup_guide UNDERSTUDY_BACKUP_DEST=s3 | on $m 'cat >>/etc/understudy/backup.env'; done
  for m in app1 app2 app1 app2 app1; do succeeds $m systemctl start understudy-backup; done
  expect '^3$' app2 "$settings; understudy backup list \$BACKUP | grep -c 'yes .*gz.age\$'"
  succeeds app1 '! journalctl | grep AGE-SECRET-KEY'
  ! grep -r a-secret-value /run/store || fail "the store has a plain value"

  step "both machines are lost, and new ones are restored"
  for m in app1 app2; do power_off $m; done
  set_up_pair restored
  on app1 'umask 077; cat >/etc/understudy/backup-key' <"$work/backup-key"
  settings=$(backup_guide 'export AWS_' docs/disaster-recovery.md)
  expect 'no private key is set' app1 "$settings; ! UNDERSTUDY_BACKUP_KEY_FILE= understudy backup restore \$BACKUP"
  succeeds app1 "$settings; understudy backup verify \$BACKUP; understudy backup restore \$BACKUP"
  expect '^a-secret-value$' app2 understudy get session --map shop
  await "the new cluster is healthy" on app2 understudy health
}
