# The rolling upgrade of two machines with a bucket. ./run sources this file inside its namespaces.

# change_pair_version MACHINE VERSION installs a version while the application on the other machine keeps counting. The
# machine's own proxy closes its connections when it restarts, so it is checked only afterwards.
change_pair_version() {
  local other counter
  other=$(other_than "$1")
  on "$other" touch counting
  keep_counting "$other" &
  counter=$!

  install "$1" "$2" '--yes --allow-downgrades'
  await_pair
  expect "understudy $2," "$1" '/proc/$(systemctl show --value --property MainPID understudy-proxy@shop)/exe --version'

  on "$other" rm counting
  wait $counter || fail "a command failed on $other"
  [ "$(ask "$1" "$(url_of "$1")" get count)" = "$(wc -l <"$work/counted")" ] || fail "an increment was lost or repeated"
}

# keep_counting MACHINE increments a counter through the machine's proxy, for as long as its file "counting" exists.
keep_counting() {
  local url
  url=$(url_of "$1")
  while on "$1" test -e counting; do ask "$1" "$url" -r 50 -i 0.01 incr count >>"$work/counted"; done
}

# finalize_beside_old_proxy finalizes the upgrade while both machines, and a host with a proxy of the previous release,
# increment the same counter.
finalize_beside_old_proxy() {
  local m counter counters=()
  new_machine web 6 $old_version
  on app1 cat shop.login | on web 'umask 077; cat >shop.login'
  succeeds web understudy proxy --install --login shop.login --map shop
  for m in app1 app2 web; do
    on $m touch counting
    keep_counting $m &
    counters+=($!)
  done

  sleep 5
  expect 'upgrade finalized' app1 understudy cluster finish-upgrade
  sleep $alert_delay

  for m in app1 app2 web; do on $m rm counting; done
  for counter in "${counters[@]}"; do wait "$counter" || fail "a command failed"; done
  sort -n "$work/counted" | cmp - <(seq "$(ask web "$(url_of web)" get count)") || fail "an increment was lost or repeated"

  # The proxies have run since before the upgrade was finalized.
  for m in app1 app2; do
    ask $m "$(url_of $m)" rpush jobs $m >/dev/null
    expect '^understudy_proxy_redis_offers_total.*verdict="ran"\} [1-9]' $m "curl -sS -m 15 $(url_of $m | sed s,redis://,http://app,)/metrics"
  done
}

# old_pair upgrades the installation of docs/replace-redis.md, rolls it back, upgrades it again and finalizes that. No step
# may send an alert. It pauses between the machines, because a mixed cluster must stay quiet too.
old_pair() {
  local m to verdict
  step "set up $old_version with a hook and the application's proxies"
  version=$old_version set_up_alerts upgrade
  : >"$work/counted"
  for m in app1 app2; do
    succeeds $m understudy proxy --install shop --map shop # The flag is needed because log_in has created a user of that name.
    record_events $m
    await_pair
  done

  for to in $version $old_version $version; do
    for m in app1 app2; do
      step "install $to on $m"
      under_load library change_pair_version $m $to
      sleep $alert_delay
      check_alerts 0 0

      # Only the versions differ until the second machine follows.
      if [ $m = app1 ]; then verdict='^warning: some processes run an older version'; else verdict='^healthy'; fi
      expect "$verdict" app1 understudy health
      expect "$verdict" app2 understudy health
    done
    for m in app1 app2; do succeeds $m systemctl start understudy-backup; done
  done

  step "finalize the upgrade beside a proxy of $old_version"
  under_load library finalize_beside_old_proxy
  check_alerts 0 0
  expect '^healthy' app1 understudy health

  step "the hook works, so its silence counts"
  succeeds app2 systemctl stop understudy-node
  await_alert unhealthy 1
  cat "$work/counted" >>"$work/written"
}
