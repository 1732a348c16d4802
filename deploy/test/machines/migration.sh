# The migration from 0.3.0, and the rollback that shares its steps. ./run sources this file inside its namespaces.

# guide_block TEXT prints the command block of docs/upgrading.md that contains TEXT.
guide_block() { awk -v RS='```(sh)?' -v text="$1" 'NR % 2 == 0 && index($0, text)' docs/upgrading.md | grep .; }

# follow_guide MACHINE TEXT [SCRIPT] runs that block, after editing it with a sed script.
follow_guide() {
  local block
  block=$(guide_block "$2" | sed "${3:-}") || fail "docs/upgrading.md has no block with '$2'"
  succeeds "$1" "$block" </dev/null
}

# reject_package MACHINE VERSION SECTION checks that the package neither replaces nor restarts VERSION, and refers to
# that section of the guide.
reject_package() {
  local before state='sha256sum /usr/bin/understudy*; systemctl show --property MainPID understudy-node understudy-monitor'
  before=$(on "$1" "$state")
  expect "upgrading.md#$3" "$1" "! apt install ./understudy_${version}_*.deb" </dev/null
  [ "$(on "$1" "$state")" = "$before" ] || fail "the rejected package has changed $1"
  expect "^ii +understudy +$2" "$1" dpkg --list understudy
}

migration() {
  local m
  step "set up $format1_version"
  for m in m1:3 app1:1 app2:2; do new_machine ${m%:*} ${m#*:} $format1_version; done
  succeeds m1 understudy init
  for m in app1 app2; do token m1 | expect "$m is in sync" $m understudy join; done
  log_in
  succeeds m1 understudy config set replace-after=1m

  step "the package does not replace it"
  for m in m1 app1 app2; do under_load at_10.0.0.1 reject_package $m $format1_version migrate-from-030; done

  step "back up, stop, move the files aside and install"
  follow_guide m1 'backup save'
  for m in m1 app1 app2; do follow_guide $m 'systemctl disable'; done
  for m in m1 app1 app2; do
    on $m "find . -name '*.deb' ! -name 'understudy_${version}_*' -delete"
    follow_guide $m 'mv /etc/understudy'
  done

  step "create the new cluster and restore"
  follow_guide m1 'understudy init'
  for m in app1 app2; do token m1 | expect "$m is in sync" $m understudy join; done
  follow_guide m1 'backup restore'
  expect '^replace-after +1m' m1 understudy config list

  step "the old login file and password work"
  under_load library under_load at_10.0.0.1 check_backup_service
}

# count_visit MACHINE SUM increments a key through the machine's proxy, using the password in $redis_url.
count_visit() { expect "^$2\$" "$1" "curl -sS -m 15 -X POST '${redis_url/redis:\/\//http://app}/v1/kv/visits?increment=1'"; }

# bucket_way_back follows "The only way back". The proxy on app2 is downgraded with its machine, unlike the one on web.
bucket_way_back() {
  local m redis_url suffix=s/-$format1_version/-$version/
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
    follow_guide $m 'mv /etc/understudy' "$suffix; s/apt install/& --yes --allow-downgrades/"
    expect "^ii +understudy +$old_version" $m dpkg --list understudy
  done

  step "create the new cluster with the same bucket, and restore"
  follow_guide app1 'understudy init' \
    "$suffix; s|init|& --bucket $store/votes/shop --bucket-key-file /etc/understudy-$version/bucket-key|"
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
