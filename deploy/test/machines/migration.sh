# The migration from 0.3.0. ./run sources this file inside its namespaces.

# guide_block TEXT prints the command block of docs/upgrading.md that contains TEXT.
guide_block() { awk -v RS='```(sh)?' -v text="$1" 'NR % 2 == 0 && index($0, text)' docs/upgrading.md | grep .; }

# follow_guide MACHINE TEXT runs that block.
follow_guide() {
  local block
  block=$(guide_block "$2") || fail "docs/upgrading.md has no block with '$2'"
  succeeds "$1" "$block" </dev/null
}

# reject_package MACHINE checks that the package neither replaces nor restarts 0.3.0.
reject_package() {
  local before state='sha256sum /usr/bin/understudy*; systemctl show --property MainPID understudy-node understudy-monitor'
  before=$(on "$1" "$state")
  expect 'upgrading.md#migrate-from-030' "$1" "! apt install ./understudy_${version}_*.deb" </dev/null
  [ "$(on "$1" "$state")" = "$before" ] || fail "the rejected package has changed $1"
  expect "^ii +understudy +$format1_version" "$1" dpkg --list understudy
}

migration() {
  local m
  step "set up $format1_version"
  for m in m1:3 app1:1 app2:2; do new_machine ${m%:*} ${m#*:} $format1_version; done
  succeeds m1 understudy init --vip 10.0.0.100
  for m in app1 app2; do token m1 | expect "$m is in sync" $m understudy join; done
  log_in
  succeeds m1 understudy config set replace-after=1m

  step "the package does not replace it"
  for m in m1 app1 app2; do under_load at_10.0.0.100 reject_package $m; done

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
  under_load library under_load at_10.0.0.100 check_backup_service
}
