# The rollback by backup and restore. ./run sources this file inside its namespaces.

# follow_guide MACHINE TEXT [SCRIPT] runs the upgrade guide's block that contains TEXT, after editing it with a sed script.
follow_guide() {
  local block
  block=$(code_block docs/upgrading.md "$2" | sed "${3:-}") || fail "docs/upgrading.md has no block with '$2'"
  succeeds "$1" "$block" </dev/null
}

# count_visit MACHINE SUM increments a key through the machine's proxy, using the password in $redis_url.
count_visit() { expect "^$2\$" "$1" "curl -sS -m 15 -X POST '${redis_url/redis:\/\//http://app}/v1/kv/visits?increment=1'"; }

# bucket_way_back follows "Roll back after finalizing". The proxy on app2 is downgraded with its machine, unlike the one on web.
bucket_way_back() {
  local m redis_url
  step "a store, init --bucket, join and two proxies"
  start_store
  set_up_pair
  log_in app1
  under_load library succeeds app1 understudy config set replace-after=1m
  new_machine web 4
  for m in app2 web; do
    on $m 'umask 077; cat >shop.login' <"$work/shop.login"
    succeeds $m understudy proxy --install --login shop.login
  done
  redis_url=$(sed -n 's/^REDIS_URL=//p' "$work/last")
  count_visit app2 1
  count_visit web 2

  step "back up, stop, move the files aside and install $old_version"
  follow_guide app1 'backup save'
  for m in app1 app2; do follow_guide $m 'systemctl disable'; done
  for m in app1 app2; do
    on $m "find . -name '*.deb' ! -name 'understudy_${old_version}_*' -delete"
    follow_guide $m 'mv /etc/understudy' "s/apt install/& --yes/"
    expect "^ii +understudy +$old_version" $m dpkg --list understudy
  done

  step "create the new cluster with the same bucket, and restore"
  follow_guide app1 'understudy init' \
    "s|init|& --bucket $store/votes/shop --bucket-key-file /etc/understudy-old/bucket-key|"
  expect "$fault_tolerant" app2 understudy join <<<"$(tail -1 "$work/last")"
  follow_guide app1 'backup restore'
  succeeds app1 'understudy health; understudy map list; understudy user list; systemctl start understudy-backup'
  expect '^replace-after +1m' app1 understudy config list

  step "the old login file, the proxies and the witness work"
  # A running proxy rejects any cluster but the first that it saw.
  for m in app2 web; do succeeds $m systemctl restart understudy-proxy@shop; done
  count_visit app2 3
  count_visit web 4
  make_primary app1
  under_load library cut_power app1
}
