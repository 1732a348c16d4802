# The scenarios that follow docs/replace-redis.md. ./run sources this file inside its namespaces. Both app1 and app2 run
# shop.py, and app1 also runs Redis.

old_redis=redis://127.0.0.1:6379
redis_cli=$(command -v redis-cli || true)

# The second application uses a login file, as hosts outside the cluster do.
add_billing='understudy user add billing --can write --map billing --create-map --write-login billing.login'
install_billing='understudy proxy --install --login billing.login'

# redis_guide TEXT prints the code blocks that contain TEXT, from the part of the guide that is not for Compose.
redis_guide() {
  sed '/^## Docker Compose$/,$d' docs/replace-redis.md | code_block - "$1" |
    sed "s,https://HOST/BUCKET/PREFIX,$store/votes/redis,; s/4GiB/1GiB/"
}

# follow MACHINE TEXT runs the guide's code block that contains TEXT, and records it.
follow() {
  redis_guide "$2" >>"$work/followed"
  succeeds "$1" "$(redis_guide "$2")"
}

url_of() { on "$1" sed -n s/^REDIS_URL=//p "/etc/understudy-proxy/${2:-shop}/redis.env"; }
send_login() { on app1 cat "$1.login" | on app2 "umask 077; cat >$1.login"; }
proxy_pid() { on "$1" systemctl show --value --property MainPID understudy-proxy@billing; }

# shop MACHINE URL ACTION
shop() { succeeds "$1" "REDIS_URL=$2" python3 shop.py "$3"; }

# ask MACHINE URL COMMAND... sends a Redis command.
ask() { on "$1" "$redis_cli" --no-auth-warning -e -u "${@:2}"; }

# cache_hits MACHINE APPLICATION prints the number of keys that a proxy has served from its read cache.
cache_hits() {
  local url
  url=$(url_of "$1" "$2")
  on "$1" curl -sS --fail -m 15 "http://app${url#redis://}/metrics" |
    awk '/^understudy_proxy_redis_cache_reads_total.*result="hit"/ { n += $2 } END { print n + 0 }'
}

# The units' sandboxes must let the node and the proxy share memory.
reads_from_cache() {
  local before hits
  before=$(cache_hits "$1" shop)
  ask "$1" "${shop_url[$1]}" -r 200 get missing >/dev/null
  hits=$(($(cache_hits "$1" shop) - before))
  echo "$hits of 200 reads were cached"
  [ $hits -ge 100 ]
}

start_redis() {
  succeeds app1 systemd-run --unit old-redis "$(command -v redis-server)" --bind 127.0.0.1 --dir /srv
  await "Redis has started" ask app1 $old_redis dbsize
}

# prepare_shop loads Redis, and runs the guide's first step.
prepare_shop() {
  local m
  for m in app1 app2; do
    on $m "cat >shop.py; ln -sf $redis_cli /usr/sbin/" <deploy/test/machines/shop.py
    on $m 'cat >/etc/systemd/system/worker.service' <<END
[Unit]
After=understudy-proxy@shop.service
[Service]
EnvironmentFile=/etc/understudy-proxy/shop/redis.env
ExecStart=python3 /srv/shop.py work
[Install]
WantedBy=multi-user.target
END
  done

  start_redis
  shop app1 $old_redis load
  : >"$work/followed"
  follow app1 'redis check'
}

move_in() {
  step "one command gives each machine its URL"
  follow app1 'proxy --install'
  follow app2 'proxy --install'
  declare -gA shop_url=([app1]=$(url_of app1) [app2]=$(url_of app2))
  [[ ${shop_url[app1]} = redis://:?*@127.0.0.1:* && ${shop_url[app2]} != "${shop_url[app1]}" ]] || fail "URLs: ${shop_url[*]}"

  step "sessions, carts and jobs are copied"
  follow app1 "copy $old_redis"
  succeeds app1 systemctl stop old-redis
  shop app2 "${shop_url[app2]}" verify

  step "repeated reads stop at the proxy"
  await "app1 reads from its cache" reads_from_cache app1
  await "app2 reads from its cache" reads_from_cache app2
}

queue_length() { ask "$survivor" "${shop_url[$survivor]}/1" llen "$1"; }
has_done() { [ "$(queue_length "done:$1")" -ge "$2" ]; }
is_drained() { [ "$(ask "$survivor" "${shop_url[$survivor]}/1" exists jobs current:app1 current:app2)" = 0 ]; }
has_progressed() { is_drained || [ "$(queue_length jobs)" -le $(($1 - 1000)) ]; }

# The workers are not restarted, so one failed command fails the scenario.
work_through_power_loss() {
  local m lost survivor
  step "the primary loses power while the workers run"
  follow app2 'understudy status'
  lost=$(grep -oP '^shop +healthy +\K\w+' "$work/last") || fail "the map is not healthy: $(cat "$work/last")"
  survivor=$(other_than "$lost")
  for m in app1 app2; do succeeds $m systemctl enable --now worker; done
  for m in app1 app2; do await "$m has completed jobs" has_done $m 500; done

  power_off "$lost"
  await "$survivor works alone" has_done "$survivor" $(($(queue_length "done:$survivor") + 500))
  step "it boots again, with $(queue_length jobs) jobs left"
  power_on "$lost"
  until is_drained; do await "the queue shrinks" has_progressed "$(queue_length jobs)"; done

  for m in app1 app2; do succeeds $m systemctl is-active worker; done
  shop app1 "${shop_url[app1]}" finished
  shop app1 "${shop_url[app1]}" verify
  for m in app1 app2; do ask app2 "${shop_url[app2]}/1" lrange done:$m 0 -1 >>"$work/written"; done
}

move_out() {
  local m count
  step "the way back, to a Redis that still has the old jobs"
  for m in app1 app2; do succeeds $m systemctl stop worker; done
  start_redis
  [ "$(ask app1 $old_redis/1 llen jobs)" = 20000 ] || fail "the copy has changed its source"
  follow app1 'copy --flush'
  shop app1 $old_redis verify
  shop app1 $old_redis finished

  count=$(grep -o '\bunderstudy ' "$work/followed" | wc -l)
  [ "$count" -le 9 ] || fail "the guide takes $count commands"
  step "  $count commands"
}

# reinstall_login installs billing's login file on both machines, which must neither change the URL nor restart a proxy.
reinstall_login() {
  local m pid url
  send_login billing
  for m in app1 app2; do
    pid=$(proxy_pid $m)
    url=$(url_of $m billing)
    succeeds $m "$install_billing"
    [ "$(url_of $m billing)" = "$url" ] || fail "the URL on $m has changed to $(url_of $m billing)"
    [ "$(proxy_pid $m)" = "$pid" ] || fail "the proxy on $m has restarted"
  done
}

rerun_and_rotate() {
  local m
  step "its commands are rerun, and its password is rotated"
  succeeds app1 "$add_billing"
  reinstall_login

  succeeds app1 understudy user rotate billing --write-login billing.login
  reinstall_login
  succeeds app1 understudy user rotate billing --finish
  sleep 3 # The cluster closes the old password's connections within two seconds.
  for m in app1 app2; do
    [ "$(ask $m "$(url_of $m billing)" set rotated yes)" = OK ] || fail "the proxy on $m has lost access"
    succeeds $m systemctl is-active worker
  done
}

# check_rolled_back fails if anything of billing's proxy is left on app2.
check_rolled_back() {
  local left
  left=$(on app2 'find /etc/systemd /etc/understudy-proxy /run/understudy-settings -path "*billing*" ! -type d
    systemctl list-units --plain --no-legend "understudy-proxy@billing.*"')
  [ -z "$left" ] || fail "a failed installation has left: $left"
}

add_second_application() {
  local m url install=$install_billing taken=${shop_url[app2]##*:}
  step "a second application, whose first attempts find a port taken"
  succeeds app1 "$add_billing"
  send_login billing
  expect 'is in use' app2 "! $install --listen localhost:$taken"
  check_rolled_back
  expect 'choose another address' app2 "! $install --health-listen 127.0.0.1:$taken"
  check_rolled_back

  # This fault appears only when the service starts.
  local drop_ins=/run/systemd/system/understudy-proxy@billing.service.d
  printf '[Service]\nExecStartPost=/bin/false\n' | on app2 install -D -m 644 /dev/stdin $drop_ins/fail.conf
  expect 'failed to start' app2 "! $install"
  on app2 rm -r $drop_ins
  check_rolled_back

  for m in app1 app2; do succeeds $m "$install"; done
  url=$(url_of app1 billing)
  [ "$(url_of app2 billing)" = "$url" ] || fail "billing's URLs differ"
  ask app1 "$url" set invoice 1 >/dev/null
  [ "$(ask app2 "$url" keys "'*'")" = invoice ] || fail "billing does not have a map of its own"
}

replacement_guide() { code_block docs/disaster-recovery.md "$1" | sed s/4GiB/1GiB/; }

# replace_by_guide follows docs/disaster-recovery.md.
replace_by_guide() {
  local token
  step "a new machine at a new address replaces app1"
  await "the cluster is healthy" on app2 understudy health
  power_off app1
  await "app2 is the primary" is_primary app2
  expect '^UNDERSTUDY_MEMORY=1GiB' app2 "{ $(replacement_guide 'cluster token'); } 2>/dev/null"
  token=$(tail -1 "$work/last")

  new_bucket_machine app1 4
  expect "$fault_tolerant" app1 "$(replacement_guide 'join --replace')" <<<"$token"
  succeeds app1 "$(replacement_guide 'install shop\n')"

  power_off app2
  on app1 'cat >shop.py' <deploy/test/machines/shop.py
  shop app1 "$(url_of app1)" verify
  shop app1 "$(url_of app1)" finished
}

redis_with_bucket() {
  step "a loaded Redis, init --bucket and join"
  start_store
  new_bucket_machine app1 1
  new_bucket_machine app2 2
  prepare_shop
  on app1 "printf '%s\n' $key_id $key_secret >key"
  follow app1 'init --bucket'
  follow app2 'understudy join' <<<"$(tail -1 "$work/last")"

  move_in
  work_through_power_loss
  add_second_application
  rerun_and_rotate
  move_out
  replace_by_guide
}

redis_with_monitor() {
  local m token
  step "a loaded Redis, init, join and join"
  for m in m1:3 app1:1 app2:2; do new_machine ${m%:*} ${m#*:}; done
  prepare_shop
  follow m1 'understudy init\n'
  token=$(tail -1 "$work/last")
  for m in app1 app2; do follow $m 'understudy join' <<<"$token"; done

  move_in
  work_through_power_loss
  move_out
}
