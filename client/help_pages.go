package main

// This file has all texts of the help. Lines have at most 80 columns.

// commonActions are the actions that "help" lists, in this order. With the texts around them they fit 24 lines.
var commonActions = []string{
	"update", "kill-primary", "get-state",
	"init", "join", "token", "status", "health", "get", "put", "delete", "list",
	"backup", "restore", "add-user", "switchover", "failover", "lock",
}

// helpIntroduction begins "help" and "help all".
const helpIntroduction = `client sends one action to a cluster, through its monitors.
The action needs no dash: client status is client -status.
`

// helpPointers ends "help".
const helpPointers = `client help backup   shows one action, with its options and an example
client help all      lists all actions, and options such as -monitor
`

// helpPagePointer ends the page of an action.
const helpPagePointer = "client help all lists the general options, such as -monitor and -o json.\n"

// helpGeneralOptions ends "help all". It explains the flags that no row of [actions] names.
const helpGeneralOptions = `options of every action
  -login F             the file of add-user: all addresses, the authority, a
                       name and a password (or UNDERSTUDY_LOGIN). It replaces
                       the next five options
  -monitor ADDRESSES   host:port[,...] of the monitors (or UNDERSTUDY_MONITOR;
                       default: as in /etc/understudy, else 127.0.0.1:8080)
  -secret-file F       the cluster's secret, for operators only (or
                       UNDERSTUDY_SECRET_FILE; default: as in /etc/understudy)
  -user N, -password-file F, -ca-file F
                       log in as a user in place of the secret. The last file
                       has the output of -ca (or UNDERSTUDY_USER and so on)
  -timeout D           how long to try (default 5s)
  -o json|table        output format
  -help                show the action, with its options and an example
  -version             print the version and the source revision

exit codes: 0 done, 1 failed, 2 usage, 3 unavailable, 4 refused
`

// These lines explain options that mean the same for several actions.
const (
	helpMap         = "\n  -map NAME            another map than \"default\""
	helpRevision    = "\n  -revision N          read the map as it was at that revision"
	helpReason      = "\n  -reason TEXT         why you do this, for the history"
	helpIdempotency = `
  -idempotency-key K   apply the write only once, even if the command is
                       repeated with the same K`
	helpLoss = `
  -primary-is-stopped  with -force: you made sure that the old primary is off
  -discard N,N         with -force: also lose what these running nodes have`
	helpListen = `
  -listen IP:PORT      its address, or one of the two parts (default: chosen)`
	helpAdopt = helpReason + `
  -force               go on although another node may hold more; those writes
                       are lost`
)

// helpGroups has a page for each row of [actions], in the order of "help all".
var helpGroups = []helpGroup{
	{"set up a machine, as root", []helpPage{
		{
			usage: "init", summary: "make this machine the monitor of a new cluster",
			text: `
It prints the token with which the two nodes join.
With -bucket, two machines are enough: each gets a node and a monitor. -name
and -listen are then those of the node, and the monitor has the next port.`,
			options: `
  -virtual-address IP  a free address that the primary always has
  -name NAME           the monitor's name (default m1)` + helpListen + `
  -bucket URL          https://HOST/BUCKET/PREFIX, which gets the third vote
  -bucket-key-file F   the key's id, its secret, and optionally a region and a
                       session token, each on a line
  -replace             replace a lost monitor; reads the token as join does
  -token-file F        with -replace: read the token from this file`,
			examples: `
  client init -virtual-address 10.0.0.100
  client init -bucket https://s3.example.org/votes/shop -bucket-key-file key`,
		},
		{
			usage: "join", summary: "make this machine a node, and wait until it is in sync",
			text: `
It reads the cluster's token from a prompt or from standard input. On a machine
that has already joined, the input may be empty.
After init -bucket, the second machine gets a monitor too, and adds the bucket.
So does a machine that replaces a lost one of the two.`,
			options: `
  -name NAME           the node's name (default: that of its host)` + helpListen + `
  -follower            make a copy for which no write waits
  -replace             take the place of the lost node of that name
  -primary-is-stopped  with -replace: that node still counts as in sync, and
                       you made sure that it stays off
  -token-file F        read the token from this file`,
			examples: `
  ssh small client token | client join`,
		},
		{
			usage: "token", summary: "print the token for join again",
			text: `
It holds the cluster's secret: keep it like a password. On a machine whose
monitor has a bucket, it holds the bucket's key too.`,
			examples: `
  client token`,
		},
	}},
	{"data", []helpPage{
		{
			usage: "get KEY", summary: "print the value of a key",
			options: helpMap + helpRevision,
			examples: `
  client get name`,
		},
		{
			usage: "put KEY VALUE", summary: "set one key",
			text: `
KEY=VALUE is the same. Use that form if the key or the value looks like a flag.
The value may contain "=". Write a key that contains one as base64:…`,
			options: helpMap + `
  -ttl D               delete the key after that time, unless it is written
                       again` + helpIdempotency,
			examples: `
  client put name Ada
  client put session/7=open -ttl 30s`,
		},
		{
			usage: "delete KEY", summary: "delete one key, or all keys with a prefix",
			options: `
  -prefix P            in place of KEY: all keys that begin with P, or none
  -yes P               repeats the prefix; for an empty one, the map's name` + helpMap + helpIdempotency,
			examples: `
  client delete name
  client delete -prefix jobs/ -yes jobs/`,
		},
		{
			usage: "list [-prefix P]", summary: "print the keys; with -o json also their values",
			options: `
  -prefix P            only the keys that begin with P` + helpMap + helpRevision,
			examples: `
  client list -prefix jobs/`,
		},
		{
			usage: "update -file F", summary: "set all keys of a file, or none, and print the map",
			text: `
JSON is recognized by its content: what -get-state prints, where null deletes a
key, or the output of etcdctl get -w json or of consul kv export. Files named
*.env and *.properties are read as their formats say, but variables are not
expanded. All others have key=value lines, which are taken literally.
An update is one write: up to 8 MiB, or 4 MiB in the JSON of -get-state.`,
			options: `
  -file F              the file; - is standard input, with JSON or literal lines` + helpMap + helpIdempotency,
			examples: `
  client update -file shop.env
  etcdctl get --prefix '' -w json | client update -file -`,
		},
		{
			usage: "get-state WHO", summary: "print a replica's map as JSON",
			text: `
WHO is primary or standby for a copy with every acknowledged write. The command
waits for such a copy. A node's name gives that node's copy as it is, with a
warning if it is behind.`,
			options: helpMap,
			examples: `
  client get-state standby`,
		},
		{
			usage: "watch [-prefix P]", summary: "print all keys, and then every change until Ctrl-C",
			options: `
  -prefix P            only the keys that begin with P` + helpMap,
			examples: `
  client watch -prefix jobs/`,
		},
	}},
	{"maps", []helpPage{
		{
			usage: "maps", summary: "list the maps",
			examples: `
  client maps`,
		},
		{
			usage: "create-map NAME", summary: "create a map; the monitors spread maps over the nodes",
			examples: `
  client create-map orders`,
		},
		{
			usage: "drop-map NAME", summary: "delete a map with all its data",
			options: `
  -yes NAME            repeats the name
  -primary-is-stopped  if its primary is not heard: you made sure that it is off`,
			examples: `
  client drop-map orders -yes orders`,
		},
	}},
	{"backups", []helpPage{
		{
			usage: "backup FILE", summary: "write all maps, users and settings to a file",
			text: `
Writes go on meanwhile. FILE may be -, standard output. While no monitor runs,
name a node with -monitor. -timeout (1m) bounds each request.`,
			options: `
  -map NAME            only this map`,
			examples: `
  client backup cluster.backup
  client backup orders.backup -map orders`,
		},
		{
			usage: "restore FILE", summary: "fill an empty cluster, or one map, from a backup",
			text: `
An empty cluster also gets the users and settings. FILE may be -, standard
input. -timeout (1m) bounds each request.`,
			options: `
  -map NAME            restore one map, as the new map NAME
  -from NAME           with -map: the map's name in FILE, if that differs
  -replace             restore in the place of the map that is there; its keys
                       are kept in another map
  -force               restore the maps whose copies are all lost onto new
                       nodes; users and settings stay. It needs -reason` + helpReason + helpLoss,
			examples: `
  client restore cluster.backup
  client restore cluster.backup -map orders -replace
  client restore cluster.backup -force -reason 'both nodes are lost'`,
		},
		{
			usage: "check-backup FILE", summary: "verify a backup and print what it has",
			text: `
It needs no cluster. FILE may be -, standard input.`,
			examples: `
  client check-backup cluster.backup`,
		},
	}},
	{"status", []helpPage{
		{
			usage: "status", summary: "show whether all is well, or what is wrong",
			text: `
It shows nodes, maps and monitors, and whether a failover is possible now.
A healthy cluster with one map gets a few lines. -o table shows all tables, with
positions, lags and the cluster's id. -monitor may name a node, too.`,
			examples: `
  client status
  client status -o table`,
		},
		{
			usage: "health", summary: "answer with an exit code whether all is well",
			text: `
It exits with 0 if all maps are served and a failover is possible, with 1 if
they are only served, else with 3. If -monitor names a node, 0 needs that node
to be well.`,
			examples: `
  client health -timeout 2s`,
		},
		{
			usage: "page", summary: "show the cluster in a browser, with your login",
			text: `
It prints an address on 127.0.0.1 with a random token, and runs until Ctrl-C.
The browser needs no certificate and no password. The address acts with your
login, so do not share it. If a monitor fails, the page goes on at another one,
or at a node. From another machine, reach the port through ssh -L.`,
			options: `
  -port N              listen on this port, and not on a free one`,
			examples: `
  client page
  client page -port 8099`,
		},
		{
			usage: "explain", summary: "show what would happen if the primary failed",
			text: `
It shows for each node whether it can be promoted now, and why not.`,
			examples: `
  client explain`,
		},
		{
			usage: "history", summary: "show past events of the cluster",
			examples: `
  client history`,
		},
		{
			usage: "events", summary: "print the primary, and new events until Ctrl-C",
			examples: `
  client events`,
		},
	}},
	{"settings of the cluster", []helpPage{
		{
			usage: "settings", summary: "list the settings with their meaning",
			examples: `
  client settings`,
		},
		{
			usage: "set NAME=VALUE", summary: "change one setting, or several with commas",
			options: `
  -force               even if writes stop, because of min-copies`,
			examples: `
  client set want-copies=3,min-copies=2`,
		},
	}},
	{"change of the primary", []helpPage{
		{
			usage: "switchover [-to N]", summary: "change the primary without failed requests",
			options: `
  -to N                the node that becomes the primary` + helpMap + helpReason,
			examples: `
  client switchover -to app2`,
		},
		{
			usage: "failover [-to N]", summary: "replace a primary that does not respond",
			options: `
  -to N                the node that becomes the primary; it must hold every
                       acknowledged write
  -force               accept a node that may lack some; those are lost. It
                       needs -to and -reason` + helpReason + helpLoss + helpMap,
			examples: `
  client failover
  client failover -to app2 -force -reason 'app1 is lost'`,
		},
		{
			usage: "pause", summary: "stop automatic failover",
			examples: `
  client pause`,
		},
		{
			usage: "resume", summary: "start automatic failover again",
			examples: `
  client resume`,
		},
	}},
	{"your programs", []helpPage{
		{
			usage: "on-role N -- CMD", summary: "run CMD now and at each change of the role of node N",
			text: `
UNDERSTUDY_ROLE is set to primary, standby or none. A run that fails or exceeds
-timeout (1m) is repeated. With N=host:port, no monitor is asked for the
node's address.`,
			options: helpMap,
			examples: `
  client on-role app1 -- ./follow-role.sh`,
		},
		{
			usage: "lock NAME -- CMD", summary: "run CMD while holding the lock NAME",
			text: `
It returns the exit code of CMD.`,
			options: `
  -no-wait             exit with 4 if the lock is taken
  -wait D              exit with 4 if it is still taken after that time
  -skip                if it is taken, print nothing and exit with 0, as cron
                       needs; at once, or after -wait
  -hold D              keep the lock taken for at least that long
  -ttl D               how long the lock outlasts a lost machine (default 15s)` + helpMap,
			examples: `
  client lock report -skip -hold 10m -- ./report.sh`,
		},
	}},
	{"nodes and monitors", []helpPage{
		{
			usage: "maintenance N=on", summary: "start maintenance of node N; N=off ends it",
			text: `
Meanwhile the node's copy is not needed.`,
			options: `
  -force               even if writes stop, because of min-copies`,
			examples: `
  client maintenance app2=on`,
		},
		{
			usage: "moved N", summary: "record that the data directory of node N was moved",
			text: `
The node's current machine counts from then on. First make sure that no other
machine has that directory.`,
			options: `
  -primary-is-stopped  the old N is lost and stays off: admit the empty N that
                       waits`,
			examples: `
  client moved app2`,
		},
		{
			usage: "remove N", summary: "remove node N for good; a spare replaces it",
			text: `
Then stop N.`,
			examples: `
  client remove app2`,
		},
		{
			usage: "adopt N", summary: "rebuild a lost or outdated registry, with N as primary",
			text: `
The registry is rebuilt from the nodes. That is refused if another node may hold
more than N. It needs -reason.`,
			options: helpAdopt,
			examples: `
  client adopt app1 -reason 'monitor replaced'`,
		},
		{
			usage: "adopt-all", summary: "rebuild a lost or outdated registry from the nodes",
			text: `
Each map gets the node that has all of it as its primary. It needs -reason.`,
			options: helpAdopt,
			examples: `
  client adopt-all -reason 'monitor replaced'`,
		},
		{
			usage: "add-monitor N=A", summary: "add the monitor N at host:port A, or a bucket at a URL",
			text: `
Start it before, with -peers that lists the present monitors and itself. All
monitors must answer, so remove a dead one first.

A bucket of an S3-compatible store can have the third vote beside exactly two
monitors. Both need -bucket-key-file. They test the store first, which takes up
to 12 s, so -timeout is 15s by default.`,
			examples: `
  client add-monitor m2=10.0.0.4:8080
  client add-monitor vote=https://s3.example.org/votes/shop`,
		},
		{
			usage: "remove-monitor N", summary: "remove the monitor N and then stop it, or remove a bucket",
			text: `
Beside a bucket, only a monitor that is down can be removed. The bucket itself
can be removed while all monitors answer. A failover then needs both monitors,
until you add a third. -timeout is 15s by default.`,
			examples: `
  client remove-monitor m2
  client remove-monitor vote`,
		},
		{
			usage: "finish-upgrade", summary: "raise the feature level now, and not after seven days",
			text: `
The new features are then on, and the old version is refused.`,
			examples: `
  client finish-upgrade`,
		},
	}},
	{"encryption", []helpPage{
		{
			usage: "new-secret", summary: "print a new secret for -secret-file of all processes",
			examples: `
  client new-secret > secret`,
		},
		{
			usage: "ca", summary: "print the certificate by which curl and others verify",
			text: `
It verifies all monitors and nodes. The action needs -secret-file.`,
			examples: `
  client ca -secret-file secret > ca.pem`,
		},
	}},
	{"users", []helpPage{
		{
			usage: "add-user N -can R", summary: "add the user N, and print its password",
			text: `
For a user that is there, it changes the right.`,
			options: `
  -can R               the right: read, write or admin
  -map NAME            for this map only
  -cert DIR            in place of a password, write a certificate for clients
                       of etcd to N.crt and N.key in DIR
  -login F             in place of printing the password, write all that an
                       application needs to F`,
			examples: `
  client add-user shop -can write -login shop.login`,
		},
		{
			usage: "users", summary: "list the users",
			examples: `
  client users`,
		},
		{
			usage: "remove-user N", summary: "remove the user N, and end what it does",
			examples: `
  client remove-user shop`,
		},
		{
			usage: "new-password N", summary: "print a second password for the user N",
			text: `
Both work until -drop-old-password.`,
			options: `
  -cert DIR            make a certificate in DIR in place of a password
  -login F             write the login file F, or renew it`,
			examples: `
  client new-password shop -login shop.login`,
		},
		{
			usage: "drop-old-password N", summary: "end the older of two passwords of the user N",
			examples: `
  client drop-old-password shop`,
		},
	}},
	{"tests", []helpPage{
		{
			usage: "kill-primary", summary: "kill the primary's process, and show which takes over",
			text: `
It first waits for the standbys to be in sync, and kills nothing if that takes
longer than -timeout. The takeover then gets the same time again.`,
			options: helpMap,
			examples: `
  client kill-primary`,
		},
		{
			usage: "kill NAME", summary: "kill the process of a node",
			examples: `
  client kill app2`,
		},
		{
			usage: "freeze NAME", summary: "stop the process of a node or a monitor for a while",
			options: `
  -for D               how long (default 5s)`,
			examples: `
  client freeze app1 -for 2s`,
		},
	}},
}
