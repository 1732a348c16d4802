# The scenario in which Compose projects lose their proxies, and the operator does what the status says. ./run sources this
# file inside its namespaces. It uses the projects of compose.sh.

# reports PATTERN reports whether a finding's summary matches, and saves its command as the remedy.
reports() {
  on m1 understudy status -o json >"$work/findings" || true
  grep -E -A 4 "\"summary\": \".*$1" "$work/findings" | grep -oP '"command": "\K[^"]+' >"$work/remedy"
}

# apply_remedy MACHINE PROJECT SCRIPT runs the saved remedy, after the sed script has filled in its placeholders.
apply_remedy() {
  step "  $(cat "$work/remedy")"
  succeeds "$1" "cd $2; $(sed "$3" "$work/remedy")"
}

# reaches_cluster MACHINE PROJECT requires that the other machine finds what this one writes.
reaches_cluster() {
  await_site "$1" "$2"
  verify_site "$(other_than "$1")" "$2"
}

is_rejected() { ! visit app2 blog && reports "blog on app2 rejects its application's password"; }

# The two faults share their wait. The password is fixed before it is due for an alert, so the alerts are those of unused.
revive_redis_and_mistype_password() {
  send_password app2 hunter3
  succeeds app1 'cd shop; docker compose -f compose.yaml up -d'
  expect 'Ready to accept connections' app1 'cd shop; docker compose logs redis'
  sleep 90
  await "the wrong password is reported" is_rejected

  put_file app2 blog/password.txt 600 <<<hunter3
  apply_remedy app2 blog s/FILE/password.txt/
  reaches_cluster app2 blog

  await "the old Redis is reported" reports 'shop on app1 is not used by its Compose project'
  await_alert unhealthy 1
  events unhealthy | grep -q 'shop on app1 is not used' || fail "the alert does not mention the old Redis"
  apply_remedy app1 shop 's/FILE/compose.yaml/; s/OVERRIDE/compose.override.yaml/'
  reaches_cluster app1 shop

  await "the cluster is healthy" says_healthy m1
  await_alert healthy 1
  check_alerts 1 1
}

replace_compose_host() {
  local project
  power_off app2
  new_machine app2 2
  token app1 | expect 'app2 is in sync' app2 understudy join --replace
  install_docker app2

  for project in "${projects[@]}"; do
    copy_project app2 "$project"
    await "$project's proxy is missed" reports "$project on app2 is not installed"

    # A proxy without a relay would make the status HEALTHY, while the project runs a Redis of its own.
    succeeds app2 "cd $project; ! $(cat "$work/remedy"); test ! -e /etc/understudy-proxy/$project"
    ! says_healthy m1 || fail "the remedy's placeholders have made the cluster healthy"

    put_file app2 "$project/password.txt" 600 <<<"${redis_password[$project]}"
    apply_remedy app2 "$project" "s/SERVICE/${redis_service[$project]}/; s/FILE/password.txt/"
    start_on_relay app2 "$project"
    reaches_cluster app2 "$project"
  done

  await "all proxies serve" all_serve 4
  await "the cluster is healthy" says_healthy m1
}

compose_remedies() {
  step "init, join and join, and two projects start on the cluster"
  set_up
  record_events m1
  install_downloaded m1 'libfcgi*'
  on_both install_docker
  for_projects copy_project
  for_projects install_relay
  for_projects start_on_relay
  await "all proxies serve" all_serve 4
  await "the cluster is healthy" says_healthy m1

  step "a project revives its old Redis, and another sends a wrong password"
  revive_redis_and_mistype_password

  step "a host is replaced"
  replace_compose_host
}
