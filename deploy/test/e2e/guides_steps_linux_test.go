package e2e

import "slices"

const bothNodes = "app1 app2"

// untilHealthy waits until a failover is possible. A human types slowly enough not to need it.
var untilHealthy = guideStep{do: "understudy health", retry: true}

// guideSteps lists the code blocks to run. The steps share hosts, so order matters.
var guideSteps = slices.Concat(setUpSteps, dataSteps, programSteps, maintenanceSteps, manualInstallSteps, bucketSteps)

// setUpSteps create a cluster on empty hosts, and then repeat the setup.
var setUpSteps = []guideStep{
	{page: "README.md", contains: "understudy init", on: "m1, app1 app2, app1"},
	{page: "docs/proxy.md", contains: "user add"},
	{do: "understudy user remove shop && understudy map delete shop --yes shop && rm shop.login"},
	{page: "docs/security.md", contains: "user add shop"},
	{do: `cp shop.login "$shared"`},
	{do: `cp "$shared/shop.login" .`, on: "fourth"},
	{do: "understudy put name Ada --login shop.login", on: "fourth"},
	{do: ". ./shop.login", on: "fourth"},
	{do: `[ "$(curl -s -m 15 --cacert shop.login -u "shop:$password" https://10.0.0.1:8080/v1/kv/name)" = Ada ]`, on: "fourth"},
	{do: `sed -n 's/^#curl //p' shop.login | curl -K - -m 15 --retry 2 --cacert shop.login https://understudy.internal/v1/kv/name`, on: "fourth"},
	{do: `[ "$(understudy get name)" = Ada ]`, on: "m1 app1 app2"},
	{page: "docs/installation.md > Install on Debian or Ubuntu", contains: "understudy init\n"},
	{page: "docs/installation.md > Install on Debian or Ubuntu", contains: "understudy join", on: bothNodes},
	{page: "docs/installation.md > Install on Debian or Ubuntu", contains: "understudy status\n", on: "app2"},
	{page: "docs/monitoring.md", contains: "understudy status", on: "app1", retry: true},
	{page: "docs/maintenance.md", contains: "understudy status", on: "app1"},
	{page: "docs/maintenance.md", contains: "finish-upgrade", on: "app1"},
}

// dataSteps use keys, maps, users and backups.
var dataSteps = []guideStep{
	{page: "client/README.md", contains: "understudy put", on: "app1"},
	{do: `echo "export color='dark blue'" >shop.env && echo 'size : 3' >shop.properties`},
	{page: "client/README.md", contains: "shop.env"},
	{do: `[ "$(understudy get color), $(understudy get size)" = "dark blue, 3" ]`},
	{page: "docs/concepts.md", contains: "map create", on: "app2"},
	untilHealthy,
	{page: "docs/concepts.md", contains: "min-replicas"},
	{do: "understudy config set min-replicas=1"},

	{page: "docs/security.md", contains: "user refresh-login"},
	{page: "docs/security.md", contains: "user grant"},
	{do: "understudy user grant shop --can write --all-maps && understudy user revoke shop --map default"},
	{page: "docs/security.md", contains: "rotate shop --write-login"},
	{page: "docs/security.md", contains: "--finish"},
	{do: "understudy get name --login shop.login", retry: true},
	{do: "understudy get name --login shop.login; [ $? = 4 ]", on: "fourth", retry: true},
	{page: "docs/security.md", contains: "understudy user list"},
	{page: "docs/security.md", contains: "audit="},
	{page: "docs/security.md", contains: "understudy cluster ca", on: "app1"},

	{do: "understudy map delete orders --yes orders && understudy map create shop"},
	untilHealthy,
	{do: "understudy put a 1 --map shop && touch /etc/understudy/backup.env"},
	{page: "docs/security.md", contains: "user add ada"},
	{do: `[ "$(understudy get a --login ada.login)" = 1 ]`, retry: true},
	{do: "! understudy put a 2 --login ada.login && understudy user remove ada"},
	{page: "docs/backup-restore.md", contains: "backup save cluster.backup", on: "app1"},
	{page: "docs/backup-restore.md", contains: "systemctl start"},
	{page: "docs/backup-restore.md", contains: "BACKUP="},
	{page: "docs/backup-restore.md", contains: "--map rehearsal"},
	{do: `cp "$(ls "$BACKUP"/*.jsonl.gz | tail -1)" "$shared/backup" && understudy put a 2 --map shop`},
	{page: "docs/backup-restore.md", contains: "BACKUP\" --map shop --replace"},
	{do: `[ "$(understudy get a --map shop)" = 1 ] && understudy delete a --map shop`},
	{page: "docs/backup-restore.md", contains: "--key a"},
	{do: `[ "$(for m in shop shop-old-1; do understudy get a --map $m; done | tr -d '\n')" = 12 ]`},
	{do: "for m in shop shop-old-1; do understudy map delete $m --yes $m; done"},
	{page: "docs/backup-restore.md", contains: "--map shop\n"},
	{do: `[ "$(understudy get a --map shop)" = 1 ]`},

	{do: "understudy put a 4 --map shop && understudy delete a --prefix --yes a --map shop"},
	{page: "docs/disaster-recovery.md", contains: "journalctl -u understudy-node", on: "m1 app1 app2"},
	{do: `journalctl | sed -n 's/.*"map shop,.*save_command="\([^"]*\)".*/\1/p' >>"$shared/undo"`, on: "m1 app1 app2"},
	{do: `understudy put later 1 --map shop && . "$shared/undo"`},
	{page: "docs/disaster-recovery.md", contains: "backup restore undo.backup"},
	{do: `[ "$(understudy get a --map shop)" = 4 ]`},
	{do: "for m in shop shop-old-1; do understudy map delete $m --yes $m; done"},
}

// programSteps run user programs, each of which records in a file where it runs.
var programSteps = []guideStep{
	{page: "client/README.md", contains: "user add", on: "app1"},
	{do: `cp /etc/understudy/jobs.login "$shared"`, on: "app1"},
	{do: `cp "$shared/jobs.login" /etc/understudy`, on: "app2"},
	{do: `program backup.sh 'hostname >>"$shared/job"'`, on: bothNodes},
	{page: "client/README.md", contains: "0 3 * * *", on: bothNodes},
	{do: `[ "$(cat "$shared/job")" = app1 ]`},
	{page: "client/README.md", contains: "lock demo", on: "app1"},

	{do: `program mailer "hostname >'$shared/mailer'; exec sleep 1000"`, on: bothNodes},
	{page: "client/README.md", contains: "mailer.service", on: "app1"},
	{do: "systemctl enable --now mailer", on: "app1"},
	{do: `grep app1 "$shared/mailer"`, retry: true},
	{do: "systemctl stop mailer", on: "app1"},

	// reports runs on app1 only while that is the primary.
	untilHealthy,
	{do: "understudy switchover --to app2"},
	{do: `printf 'Type=oneshot\nExecStart=touch runs\nExecStop=rm -f runs\n' >/etc/systemd/system/reports.service`, on: "app1"},
	{page: "client/README.md", contains: "reports-role.service", on: "app1"},
	{do: "systemctl enable --now reports-role", on: "app1"},
	untilHealthy,
	{do: "understudy switchover --to app1"},
	{do: `[ "$(primary)" = app1 ] && [ -e runs ]`, on: "app1", retry: true},
	untilHealthy,
	{do: "understudy switchover --to app2"},
	{do: "[ ! -e runs ]", on: "app1", retry: true},
	{do: "systemctl stop reports-role", on: "app1"},
	untilHealthy,
	{do: "understudy switchover --to app1"},
}

// maintenanceSteps reconfigure the cluster.
var maintenanceSteps = []guideStep{
	untilHealthy,
	{page: "docs/maintenance.md", contains: "switchover"},
	untilHealthy,
	{page: "docs/maintenance.md", contains: "app2 on"},
	{page: "docs/maintenance.md", contains: "app2 off"},
	{page: "docs/maintenance.md", contains: "paused=true"},
	{page: "docs/maintenance.md", contains: "paused=false"},
	untilHealthy,
	{page: "docs/maintenance.md", contains: "systemctl restart", on: "app1"},
	untilHealthy,
	{do: "wipe"},
	{page: "docs/disaster-recovery.md", contains: "init --replace"},
	untilHealthy,
	{page: "docs/installation.md > Deployment options", contains: "--async", on: "fourth"},
	{do: "understudy -get-state far | grep Ada", retry: true},
	{page: "docs/maintenance.md", contains: "understudy leave", on: "fourth"},
	{page: "docs/security.md", contains: "new-secret"},
}

// manualInstallSteps create a second cluster and restore the first cluster's backup.
var manualInstallSteps = []guideStep{
	{do: "wipe", on: "m1 fourth app1 app2"},
	{page: "docs/installation.md > Manual configuration", contains: "new-secret > /etc"},
	{do: `cp /etc/understudy/secret "$shared"`},
	{do: `cp "$shared/secret" /etc/understudy`, on: "app1 app2 fourth"},
	{page: "docs/installation.md > Manual configuration", contains: "monitor.env"},
	{page: "docs/installation.md > Manual configuration", contains: "--now understudy-monitor"},
	{page: "docs/installation.md > Manual configuration", contains: "node.env", on: bothNodes},
	{do: "sed -i 's/app1/app2/; s/10.0.0.1:/10.0.0.2:/' /etc/understudy/node.env", on: "app2"},
	{page: "docs/installation.md > Manual configuration", contains: "--now understudy-node", on: bothNodes},
	untilHealthy,
	{do: "BACKUP=$shared/backup"},
	{page: "docs/disaster-recovery.md", contains: "backup restore \"$BACKUP\"\n"},
	{do: `[ "$(understudy get name)" = Ada ] && understudy user list | grep shop`},
	untilHealthy,

	{do: "systemctl stop understudy-monitor && rm -r /var/lib/understudy/monitor && systemctl start understudy-monitor"},
	{do: "understudy status | grep 'whose data is on app1, app2'", retry: true},
	{page: "docs/installation.md > Deployment options", contains: "cluster recover"},
	untilHealthy,
	{page: "docs/installation.md > Deployment options", contains: "monitor.env", on: "fourth"},
	{page: "docs/installation.md > Deployment options", contains: "--now understudy-monitor", on: "fourth"},
	{page: "docs/installation.md > Deployment options", contains: "monitor add", on: "app1"},
	{do: "understudy health", on: "fourth", retry: true},
}
