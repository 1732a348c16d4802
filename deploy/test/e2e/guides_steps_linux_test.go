package e2e

import "slices"

const (
	bothNodes = "app1 app2"
	// withSystemd is the test for blocks that need the package, or a minute.
	withSystemd = "deploy/test/machines"
)

// untilWell waits until a failover is possible. A reader types slowly enough for that.
var untilWell = guideStep{do: "understudy health", waits: true}

// guideSteps has a step for each block of the guides. They share their machines, so the order matters.
var guideSteps = slices.Concat(stepsNotHere, setUpSteps, dataSteps, programSteps, careSteps, byHandSteps, bucketSteps)

var stepsNotHere = []guideStep{
	{page: "README.md", has: "go test work", notHere: "TestTheTour, and .ci/run"},
	{page: "docs/install.md", has: "apt install", notHere: withSystemd},
	{page: "docs/upgrade.md", has: "apt install", notHere: withSystemd},
	{page: "docs/lost.md", has: "join --replace", notHere: withSystemd},
	{page: "docs/lost.md", has: "BACKUP=", notHere: "TestTheTableOfLosses"},
	{page: "docs/by-hand.md", has: "bin/monitor", notHere: "TestTheReadersMachines"},
	{page: "docs/by-hand.md", has: "bin/client", notHere: "TestTheReadersMachines"},
	{page: "docs/by-hand.md", has: "/opt/understudy", notHere: "TestTheUnitsOfTheDocumentation in deploy/package"},
	{page: "docs/programs.md", has: "[Timer]", notHere: "TestTheUnitsOfTheDocumentation in deploy/package"},
	{page: "docs/keys.md", has: "consul kv export", notHere: "needs etcd and Consul"},
	{page: "docs/reference.md", has: "c.Lock(", notHere: "is a part of a Go function; deploy/test/examples runs a whole one"},
}

// setUpSteps make a cluster of empty machines, and repeat that.
var setUpSteps = []guideStep{
	{page: "README.md", has: "understudy init", on: "m1, app1 app2, app1"},
	{page: "README.md", has: "user add"},
	{do: `cp shop.login "$shared"`},
	{do: `cp "$shared/shop.login" .`, on: "fourth"},
	{page: "README.md", has: "curl", on: "fourth"},
	{do: `[ "$(understudy get name)" = Ada ]`, on: "m1 app1 app2"},
	{page: "docs/install.md", has: "on the small machine", on: "m1, app1 app2, app2"},
	{page: "docs/status.md", has: "understudy status", on: "app1", waits: true},
	{page: "docs/upgrade.md", has: "understudy status", on: "app1"},
	{page: "docs/upgrade.md", has: "finish-upgrade", on: "app1"},
}

// dataSteps use keys, maps, users and backups.
var dataSteps = []guideStep{
	{page: "docs/keys.md", has: "understudy put", on: "app1"},
	{do: `echo "export color='dark blue'" >shop.env && echo 'size : 3' >shop.properties`},
	{page: "docs/keys.md", has: "shop.env"},
	{do: `[ "$(understudy get color), $(understudy get size)" = "dark blue, 3" ]`},
	{page: "docs/maps.md", has: "map create", on: "app2"},
	untilWell,
	{page: "docs/maps.md", has: "min-copies"},
	{do: "understudy config set min-copies=1"},

	{page: "docs/access.md", has: "user add shop"},
	{page: "docs/access.md", has: "rotate shop --write-login"},
	{page: "docs/access.md", has: "--finish"},
	{do: "understudy get name --login shop.login", waits: true},
	{do: "understudy get name --login shop.login; [ $? = 4 ]", on: "fourth", waits: true},
	{page: "docs/access.md", has: "understudy user list"},
	{page: "docs/access.md", has: "audit="},
	{page: "docs/encryption.md", has: "understudy cluster ca", on: "app1"},

	{page: "docs/backups.md", has: "backup verify", on: "app1"},
	{page: "docs/backups.md", has: "systemctl start"},
	{page: "docs/restore.md", has: "BACKUP="},
	{do: `cp "$BACKUP" "$shared/backup" && understudy put a 2 --map orders`},
	{page: "docs/restore.md", has: "--replace"},
	{page: "docs/restore.md", has: "--from"},
	{do: `[ "$(for m in orders orders-copy orders-old-1; do understudy get a --map $m; done | tr -d '\n')" = 112 ]`},
	{do: "for m in orders orders-copy orders-old-1; do understudy map delete $m --yes $m; done"},
	{page: "docs/restore.md", has: "--map orders\n"},
	{do: `[ "$(understudy get a --map orders)" = 1 ] && understudy map delete orders --yes orders`},
}

// programSteps run the reader's programs. Each of those shows by a file where it runs.
var programSteps = []guideStep{
	{page: "docs/programs.md", has: "user add", on: "app1"},
	{do: `cp /etc/understudy/jobs.login "$shared"`, on: "app1"},
	{do: `cp "$shared/jobs.login" /etc/understudy`, on: "app2"},
	{do: `program backup.sh 'hostname >>"$shared/job"'`, on: bothNodes},
	{page: "docs/programs.md", has: "0 3 * * *", on: bothNodes},
	{do: `[ "$(cat "$shared/job")" = app1 ]`},
	{page: "docs/programs.md", has: "lock demo", on: "app1"},

	{do: `for p in mailer web; do program $p "hostname >'$shared/$p'; exec sleep 1000"; done`, on: bothNodes},
	{page: "docs/programs.md", has: "mailer.service", on: "app1"},
	{do: "systemctl enable --now mailer", on: "app1"},
	{do: `grep app1 "$shared/mailer"`, waits: true},
	{do: "systemctl stop mailer", on: "app1"},

	// The service moves to app2 when its check fails on app1.
	{do: `program check-web '[ ! -e "/run/fails-at-$1" ]'`, on: bothNodes},
	{page: "docs/programs.md", has: "/web.service", on: bothNodes},
	{do: "systemctl enable --now web", on: "app1"},
	{do: `grep app1 "$shared/web"`, waits: true},
	{do: "systemctl enable --now web", on: "app2"},
	{do: "touch /run/fails-at-localhost", on: "app1"},
	{do: `grep app2 "$shared/web"`, waits: true},
	{do: "systemctl stop web", on: bothNodes},

	// The primary moves to app1 when the check fails on app2, and reports follows it.
	untilWell,
	{do: "understudy switchover --to app2"},
	{do: `printf 'Type=oneshot\nExecStart=touch runs\nExecStop=rm -f runs\n' >/etc/systemd/system/reports.service`, on: "app1"},
	{page: "docs/programs.md", has: "reports-role.service", on: "app1"},
	{page: "docs/programs.md", has: "web-watch.service", on: "app1"},
	{do: "touch /run/fails-at-10.0.0.2 && systemctl enable --now reports-role web-watch", on: "app1"},
	{do: `[ "$(primary)" = app1 ] && [ -e runs ]`, on: "app1", waits: true},
	{do: "systemctl stop web-watch", on: "app1"},
	untilWell,
	{do: "understudy switchover --to app2"},
	{do: "[ ! -e runs ]", on: "app1", waits: true},
	{do: "systemctl stop reports-role", on: "app1"},
	{page: "docs/programs.md", has: "prefer-app1.service", on: "app2"},
	untilWell,
	{do: "systemctl start prefer-app1", on: "app2"},
}

// careSteps change the cluster itself.
var careSteps = []guideStep{
	untilWell,
	{page: "docs/care.md", has: "switchover"},
	untilWell,
	{page: "docs/care.md", has: "app2 on"},
	{page: "docs/care.md", has: "app2 off"},
	{page: "docs/care.md", has: "paused=true"},
	{page: "docs/care.md", has: "paused=false"},
	untilWell,
	{page: "docs/care.md", has: "systemctl restart", on: "app1"},
	untilWell,
	{page: "docs/virtual-address.md", has: "understudy init", on: "m1, app1 app2"},
	{do: "understudy get name --monitor 10.0.0.100:8080", waits: true},
	untilWell,
	{do: "wipe"},
	{page: "docs/lost.md", has: "init --replace"},
	untilWell,
	{page: "docs/follower.md", has: "--async", on: "fourth"},
	{do: "understudy -get-state far | grep Ada", waits: true},
	{page: "docs/care.md", has: "understudy leave", on: "fourth"},
	{page: "docs/encryption.md", has: "new-secret"},
}

// byHandSteps make a second cluster, and restore the backup of the first.
var byHandSteps = []guideStep{
	{do: "wipe", on: "m1 fourth app1 app2"},
	{page: "docs/by-hand.md", has: "new-secret"},
	{do: `cp /etc/understudy/secret "$shared"`},
	{do: `cp "$shared/secret" /etc/understudy`, on: "app1 app2 fourth"},
	{page: "docs/by-hand.md", has: "monitor.env"},
	{page: "docs/by-hand.md", has: "--now understudy-monitor"},
	{page: "docs/by-hand.md", has: "node.env", on: bothNodes},
	{do: "sed -i 's/app1/app2/; s/10.0.0.1:/10.0.0.2:/' /etc/understudy/node.env", on: "app2"},
	{page: "docs/by-hand.md", has: "--now understudy-node", on: bothNodes},
	untilWell,
	{do: "BACKUP=$shared/backup"},
	{page: "docs/restore.md", has: "understudy backup restore"},
	{do: `[ "$(understudy get name)" = Ada ] && understudy user list | grep shop`},
	untilWell,

	{do: "systemctl stop understudy-monitor && rm -r /var/lib/understudy/monitor && systemctl start understudy-monitor"},
	{do: "understudy status | grep 'whose data is on app1, app2'", waits: true},
	{page: "docs/monitors.md", has: "cluster recover"},
	untilWell,
	{page: "docs/virtual-address.md", has: "virtual-address.conf", on: "app2"},
	untilWell,
	{page: "docs/monitors.md", has: "monitor.env", on: "fourth"},
	{page: "docs/monitors.md", has: "systemctl enable", on: "fourth"},
	{page: "docs/monitors.md", has: "monitor add", on: "app1"},
	{do: "understudy health", on: "fourth", waits: true},
}
