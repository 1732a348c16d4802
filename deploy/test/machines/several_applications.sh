# The scenario that follows docs/several-applications.md. ./run sources this file inside its namespaces.

# follow_applications_guide MACHINE TEXT runs the guide's code block that contains TEXT.
follow_applications_guide() { succeeds "$1" "$(code_block docs/several-applications.md "$2")"; }

several_applications() {
  local m
  step "two applications are installed"
  set_up
  for m in app1 app2; do succeeds $m understudy proxy --install shop; done
  expect 'without a limit .*: shop, wiki' app1 'understudy proxy --install wiki 2>&1'
  succeeds app1 'understudy put search:index:a 1 --map wiki; understudy put cart 1 --map shop'

  step "one gets a limit, and is measured"
  follow_applications_guide app1 'map set wiki'
  await "the list has the proxies" on app1 'understudy map list | grep "^wiki .* 20.0 MiB  *app1$"'
  follow_applications_guide app1 'map list'
  expect '^0  *search:index: ' app1 "$(code_block docs/several-applications.md 'map usage')"

  step "the other is copied to staging, twice"
  follow_applications_guide app1 'map set staging'
  succeeds app1 understudy put cart 2 --map shop
  follow_applications_guide app1 --replace
  expect '^2$' app1 understudy get cart --map staging

  step "the first is removed"
  follow_applications_guide app1 'proxy --remove'
  follow_applications_guide app1 'map delete'
  succeeds app1 '! understudy map list | grep wiki'
  await "the cluster is healthy" on app1 understudy health
}
