# The mistakes scenario tests what HEALTHY promises. ./run sources this file inside its namespaces.
#
# Each row damages a new cluster of two machines and a bucket, whose primary is app1. Then one of these must hold:
#   - Within 90 s the status stops saying HEALTHY, and the remedy that it prints makes the cluster HEALTHY again.
#   - The application survives a power loss of the primary, an alert arrives, and both machines return from a reboot.
#
# To find a new row, take away something that is needed only later, so that nothing fails yet.
#   A takeover needs   free blocks and inodes, a writable data directory, enough memory, new connections between the
#                      machines, a valid access key for the bucket, and a hook that delivers the alert.
#   A restart needs    units that are enabled and not masked, the programs, their account, valid settings, the secret,
#                      the certificate of the bucket's CA, and data that is as recent as the bucket's.
#   The application needs a proxy that is installed, enabled and running, with a login that new connections accept.

# mistake NAME DAMAGE STEP [CURE] adds a row. DAMAGE and CURE are lines of shell for this script. STEP is a pattern for
# the next step that the status should print, and CURE does what that step says in prose. If the status also prints a
# command, the command then runs on app2.
#
# limit NAME DAMAGE TEXT adds a row that is known to break the promise, as TEXT in docs/guarantees.md admits.
list_mistakes() {
  mistake full_disk 'fill_disk app2' 'Free .*space' "on app2 'rm $data/log*'"
  mistake downsized 'downsize app2' 'join --memory'
  mistake snapshots revert_to_snapshots 'monitor remove'
  mistake replaced_without_hook 'replace_standby; succeeds app2 understudy proxy --install shop' 'Copy .*monitor.env' 'set_webhook app2'
  mistake rate_limit "reject_connections app2 'limit rate over 12/minute burst 6 packets'" 'rate limit' 'on app2 nft flush ruleset'

  mistake closed_firewall 'reject_connections app2' 'Open .*8080' 'on app2 nft flush ruleset'
  mistake no_inodes "on app2 'mkdir $data/mail; cd $data/mail; ! seq 100000 | xargs touch 2>/dev/null'" 'Free ' "on app2 rm -r $data/mail"
  mistake immutable_data "on app2 chattr +i $data/node" 'lsattr' "on app2 chattr -i $data/node"
  mistake wrong_bucket_key "on app2 'cp $etc/bucket-key .; sed 2s/.\$// bucket-key >$etc/bucket-key'" 'access key' "on app2 cp bucket-key $etc"
  mistake disabled_unit 'on app2 systemctl disable understudy-node' 'Enable'
  # The watchdog stops a masked unit. The status cannot know why, but systemctl start tells the owner to unmask it.
  mistake masked_unit 'on app2 systemctl mask understudy-monitor' 'Start m2' 'on app2 systemctl unmask understudy-monitor'
  mistake settings_typo "on app2 'echo UNDERSTUDY_MEMORY=1,5GiB >>$etc/node.env'" 'node.env' "on app2 sed -i /1,5GiB/d $etc/node.env"
  mistake unusable_setting "on app2 'echo understudy_backup_keep=30 >>$etc/backup.env; systemctl start understudy-backup'" \
    'Correct the file' "on app2 'sed -i s/^understudy_backup_keep/export\ UNDERSTUDY_BACKUP_KEEP/ $etc/backup.env; systemctl start understudy-backup'"
  mistake deleted_secret "on app2 mv $etc/secret ." 'secret' "on app2 mv secret $etc"
  mistake deleted_program 'on app2 rm /usr/bin/understudy-node' 'Reinstall' "install app2 $version --reinstall"
  mistake deleted_account 'on app2 userdel --force understudy' 'Reinstall' "install app2 $version --reinstall"

  mistake stopped_proxy 'on app2 systemctl stop understudy-proxy@shop.socket' 'proxy --install shop'
  mistake disabled_proxy 'on app2 systemctl disable understudy-proxy@shop' 'proxy --install shop'
  mistake revoked_proxy 'succeeds app1 understudy user remove shop.app2' 'proxy --install shop'
  mistake forgotten_proxy 'rotate_secret app1' 'proxy --install shop'
  mistake replaced_without_proxy 'replace_standby; set_webhook app2; on app2 systemctl restart understudy-monitor' 'old flags'

  limit deleted_ca 'on app2 rm /etc/ssl/certs/store.pem' 'reads the trusted CA certificates only once'
  limit wrong_webhook "on app2 'sed -i s/:9100/:9101/ $etc/monitor.env; systemctl restart understudy-monitor'" "do not test the alert's destination"
}

data=/var/lib/understudy etc=/etc/understudy

# fill_disk MACHINE writes as root, which may also use the blocks that ext4 reserves.
fill_disk() {
  on "$1" "cd $data; fallocate -l \$((\$(df -B1 --output=avail . | tail -1) - 1000000)) log
    for _ in 1 2; do ! cat /dev/zero >>log.1 2>/dev/null; sync -f .; done"
}

# downsize MACHINE leaves it less memory than its node's --memory.
downsize() {
  on "$1" "sed '/^MemTotal/s/[0-9]\+/480000/' /proc/meminfo >/run/meminfo; mount --bind /run/meminfo /proc/meminfo
    systemctl restart understudy-node"
}

# The restarts stand for the elections of a few weeks, which leave the snapshots behind the bucket.
revert_to_snapshots() {
  local m
  for m in app1 app2; do on $m "fsfreeze -f $data; cp -a $data snapshot; fsfreeze -u $data"; done
  for m in app1 app2 app1 app2 app1 app2; do
    succeeds $m systemctl restart understudy-monitor
    await_all_healthy
  done

  power_off_all
  for m in app1 app2; do chroot /run/machines/$m/root sh -c "rm -r $data/*; cp -a /srv/snapshot/. $data"; done
  for m in app1 app2; do power_on $m; done
}

replace_standby() {
  power_off app2
  new_ext4_machine app2 2
  token app1 | expect "$fault_tolerant" app2 understudy join --replace --memory 1GiB
}

# rotate_secret MACHINE follows docs/security.md, but reruns the proxy's installer only on MACHINE.
rotate_secret() {
  local m secret
  secret=$(on app1 understudy cluster new-secret)
  for m in app1 app2; do on $m "cat >>$etc/secret" <<<"$secret"; done
  sleep 6
  succeeds "$1" understudy proxy --install shop
  for m in app1 app2; do on $m sed -i 1d $etc/secret; done
}

# reject_connections MACHINE [CONDITION] spares the established connections, as a firewall's reload does.
reject_connections() {
  on "$1" nft -f - <<<"table inet firewall { chain input { type filter hook input priority 0
    iifname eth0 tcp dport { 8080, 8081 } tcp flags & (syn | ack) == syn ${2:-} reject; }; }"
}

set_webhook() { on "$1" "echo UNDERSTUDY_WEBHOOK=http://10.0.0.9:9100/$row >>$etc/monitor.env"; }

# new_ext4_machine NAME NUMBER is new_bucket_machine with a file system of its own for the data.
new_ext4_machine() {
  local image=$work/$1.ext4
  make_machine "$1"
  rm -f "$image"
  mkfs.ext4 -q "$image" 600M >/dev/null
  mount --mkdir -o loop "$image" "/run/machines/$1/root$data"
  cp "$work/certs/public.crt" "/run/machines/$1/root/etc/ssl/certs/store.pem"
  rm -rf "/run/machines/$1/root"/var/lib/{apt/lists/*,man-db/auto-update} # They make apt much slower.

  ip -n "$1" address add "10.0.0.$2/24" dev eth0
  power_on "$1"
  install "$1" "$version"
}

set_up_shop() {
  local m
  new_ext4_machine app1 1
  new_ext4_machine app2 2
  for m in app1 app2; do set_webhook $m; done

  on app1 "printf '%s\n' $key_id $key_secret >key"
  succeeds app1 understudy init --bucket "$store/votes/$row" --bucket-key-file key --memory 1GiB
  expect "$fault_tolerant" app2 understudy join --memory 1GiB <<<"$(tail -1 "$work/last")"
  for m in app1 app2; do succeeds $m understudy proxy --install shop; done
  await_all_healthy
  expect 'app1 is the primary' app1 understudy status
}

says_healthy() { on "$1" understudy status >"$work/status" 2>&1 && grep -q ^HEALTHY "$work/status"; }
all_healthy() { says_healthy app1 && says_healthy app2 || ! cat "$work/status"; }
await_all_healthy() { await "${1:-the cluster is healthy}" all_healthy; }

# advises STEP reports whether the next step or the command of the first cause matches, and saves both.
advises() {
  on app1 understudy status -o json 2>/dev/null | python3 -c '
import json, sys
finding = next(f for f in json.load(sys.stdin)["findings"] if not f.get("cause") and f["severity"] != "info")
print(finding["next_step"], finding.get("command", ""), sep="\n")' >"$work/advice" 2>/dev/null && grep -qE "$1" "$work/advice"
}

# follow_advice CURE
follow_advice() {
  local command
  command=$(sed -n 2p "$work/advice")
  step "  reported: $(paste -sd ' ' "$work/advice")"
  eval "$1"
  [ -z "$command" ] || succeeds app2 "$command"
  await_all_healthy "the remedy has worked"
}

# add_visit counts a visit through app2's proxy, without retries. A lost or repeated write would give the wrong sum.
add_visit() {
  count_visit app2 $(($(wc -l <"$work/visits") + 1))
  echo visit | tee -a "$work/written" >>"$work/visits"
}

has_alert() { tail -n "+$1" "$work/received" | grep "^/$row "; }

survive() {
  local redis_url visitor first_alert
  redis_url=$(url_of app2)
  first_alert=$(($(wc -l <"$work/received") + 1))
  : >"$work/visits"
  add_visit

  step "  still HEALTHY, so the primary loses power"
  for _ in {1..50}; do
    add_visit
    sleep 0.1
  done &
  visitor=$!
  sleep 1
  power_off app1
  wait $visitor || fail "the application did not survive the power loss"
  add_visit
  await "an alert arrives" has_alert $first_alert

  step "  both machines boot again"
  power_on app1
  await_all_healthy "app1 has returned"
  shut_down app2
  power_on app2
  await_all_healthy "app2 has returned from a reboot"
  add_visit
}

# check_promise DAMAGE [STEP [CURE]] creates $work/unreported if the status says HEALTHY despite the damage.
check_promise() {
  local deadline
  set_up_shop
  eval "$1"

  # Other findings may come and go in the meantime, because some rows restart a process.
  deadline=$((SECONDS + 90))
  while [ $SECONDS -lt $deadline ]; do
    sleep 3
    if [ -n "${2:-}" ] && advises "$2"; then
      follow_advice "${3:-}"
      return
    fi
  done

  says_healthy app1 || fail "the next step does not match '${2:-}': $(cat "$work/status")"
  touch "$work/unreported"
  survive
}

# try_row NAME ARGUMENT... runs check_promise in a subshell, and sets failure. The subshell is a background job,
# because Bash would ignore set -e in a condition.
try_row() {
  local row=$1
  step "$row"
  rm -f "$work/unreported"
  (
    trap power_off_all EXIT
    check_promise "${@:2}"
  ) 2>"$work/errors" &
  failure=
  wait $! || failure=$(grep -m 1 -oE '^FAIL.{,120}' "$work/errors" || echo "FAIL: a command failed")
  cat "$work/errors" >&2
}

is_selected() { [[ " ${MISTAKES:-$1} " = *" $1 "* ]]; }
record() { printf '%-22s %s\n' "$1" "$2" >>"$work/summary"; }

mistake() {
  local failure verdict='ok: reported'
  is_selected "$1" || return 0
  try_row "$@"
  [ ! -e "$work/unreported" ] || verdict='ok: harmless'
  record "$1" "${failure:-$verdict}"
}

limit() {
  local failure
  is_selected "$1" || return 0
  try_row "$1" "$2"
  if ! grep -qF "$3" docs/guarantees.md; then
    record "$1" "FAIL: docs/guarantees.md does not say '$3'"
  elif [ -e "$work/unreported" ] && [ -n "$failure" ]; then
    record "$1" "ok: known limit (${failure#FAIL: })"
  else
    record "$1" "${failure:-FAIL: this is no longer a limit}"
  fi
}

mistakes() {
  local name
  for name in ${MISTAKES:-}; do
    declare -f list_mistakes | grep -qE "^ *(mistake|limit) $name " || fail "there is no mistake named $name"
  done

  start_store
  start_receiver
  list_mistakes
  cat "$work/summary"
  ! grep -qE '^\S+ +FAIL' "$work/summary" || fail "the cluster broke its promise"
}
