# An override for trials, which lets administrators kill and freeze the processes, as -kill-primary does. See
# deploy/container/README.md#try-a-failover.

x-allow-kill: &allow-kill
  environment:
    UNDERSTUDY_ALLOW_KILL: "true" # the same as --allow-kill

services:
  m1: *allow-kill
  app1: *allow-kill
  app2: *allow-kill
