package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/transport/wire"
)

const (
	defaultMonitor = "127.0.0.1:8080"
	defaultTimeout = 5 * time.Second
	backupTimeout  = time.Minute // one slow request of thousands would end a backup or a restore
	defaultFreeze  = 5 * time.Second
	envMonitor     = "UNDERSTUDY_MONITOR"
	envSecretFile  = "UNDERSTUDY_SECRET_FILE"
	envUser        = "UNDERSTUDY_USER"
	envPassword    = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile      = "UNDERSTUDY_CA_FILE"
)

const usage = `client sends one action to a cluster, through its monitors.
The action needs no dash: client status is client -status.

data
  -get K               print the value of a key; -revision N: as it was
  -put K=V             set one key; -ttl 30s: delete it after that time, unless it
                       is written again
  -delete K            delete one key
  -delete -prefix P    delete all keys that begin with P; -yes P repeats the prefix
  -list                print the keys; -prefix P: only those that begin with P;
                       -o json: with their values; -revision N: as they were
  -update -file F      set all keys of the key=value lines in F, or none of them,
                       and print the map (F may be -, standard input). F may also
                       have JSON, as -get-state prints it
  -get-state WHO       print a replica's map. primary, standby: with every
                       acknowledged write; it waits for such a replica. A node's
                       name: that copy as it is, with a warning if it is behind
  -watch               print all keys, and then every change until Ctrl-C;
                       -prefix P: only keys that begin with P

                       of all of these: -map NAME for another map than "default"

maps
  -maps                list the maps
  -create-map NAME     create a map; the monitors spread maps over the nodes
  -drop-map NAME       delete a map with all its data; -yes NAME repeats the name
                       (-primary-is-stopped: you made sure, and it is not heard)

backups (F may be -, standard output or input)
  -backup F            write all maps, users and settings to F; -map NAME: one map
  -restore F           fill an empty cluster from F, with users and settings
  -restore F -map N    restore one map as the new map N; -from NAME: its name in F,
                       if that differs. -replace: in the place of the map N,
                       whose keys are kept in another map

status
  -status              show nodes, maps and monitors, and whether a failover is
                       possible now
  -explain             show for each node whether it can be promoted now, and why
                       not; and what would happen if the primary failed
  -history             show past events of the cluster
  -events              print the primary, and new events until Ctrl-C

settings of the cluster
  -settings            list them with their meaning
  -set NAME=VALUE      change one, or several: -set NAME=VALUE,NAME=VALUE
                       (-force: even if writes stop, because of min-copies)

change of the primary (-map NAME: of another map than "default")
  -switchover          change the primary without failed requests;
                       -to NAME chooses the new one
  -failover            replace a primary that does not respond; -to NAME chooses
                       the new one, which must hold every acknowledged write.
                       -to NAME -force -reason TEXT: a node that may lack some;
                       those are lost (-primary-is-stopped: you made sure)
  -pause, -resume      stop automatic failover, and start it again

your programs (-map NAME: of another map than "default")
  -on-role N -- CMD    run CMD now and at each change of the role of node N, with
                       UNDERSTUDY_ROLE set to primary, standby or none. A run that
                       fails or exceeds -timeout (1m) is repeated.
                       N=host:port: ask no monitor for the node's address
  -lock NAME -- CMD    run CMD while holding the lock NAME, and return its exit
                       code. -no-wait: exit with 4 if the lock is taken.
                       -hold 10m: keep it taken for at least that long.
                       -ttl 15s: how long it outlasts a lost machine

nodes and monitors
  -maintenance N=on    start maintenance of node N: its copy is not needed any
                       more; N=off ends the maintenance
                       (-force: even if writes stop, because of -min-copies)
  -moved N             record that the data directory of node N was moved to its
                       current machine. First make sure that no other machine
                       has that directory
  -remove N            remove node N for good; a spare replaces it. Then stop N
  -adopt N -reason T   rebuild a lost or outdated registry from the nodes, with
                       node N as primary. It is refused if another node may hold
                       more, unless -force is given: then those writes are lost
  -adopt-all -reason T the same, and each map gets the node that has all of it
  -add-monitor N=A     add the monitor N at host:port A; start it before, with
                       -peers that lists the present monitors and itself
  -remove-monitor N    remove the monitor N; then stop it

encryption
  -new-secret          print a new secret for -secret-file of all processes
  -ca                  print the certificate by which curl and others verify the
                       processes; it needs -secret-file

users
  -add-user N -can R   add the user N with the right R: read, write or admin, and
                       print its password; for a user that is there, change the
                       right. -map NAME: for this map only.
                       -cert DIR: with a certificate for clients of etcd, which
                       is written to N.crt and N.key, in place of a password
  -users               list the users
  -remove-user N       remove the user N, and end what it does
  -new-password N      print a second password for the user N; -cert DIR: make a
                       certificate
  -drop-old-password N then end the older one

tests
  -kill-primary        kill the primary's process, and show which node takes over
  -kill NAME           kill the process of a node
  -freeze NAME         stop the process of a node or a monitor for a while,
                       -for 5s

options
  -idempotency-key K   with -update, -put and -delete: apply the write only once,
                       even if the command is repeated with the same key
  -monitor ADDRESSES   host:port[,...] of the monitors (or UNDERSTUDY_MONITOR;
                       default 127.0.0.1:8080)
  -secret-file F       the cluster's secret, if it uses encryption (or
                       UNDERSTUDY_SECRET_FILE)
  -user N, -password-file F, -ca-file F
                       log in as a user in place of the secret. The last file has
                       the output of -ca (or UNDERSTUDY_USER and so on)
  -timeout D           how long to try (default 5s; for backups 1m for each request)
  -o json|table        output format
  -version             print the version and the source revision

exit codes: 0 done, 1 failed, 2 usage, 3 unavailable, 4 refused
`

// invocation is a parsed command line.
type invocation struct {
	command    *command
	operand    string // the value of the command's flag
	file       string
	order      wire.ChangeOrder // of -switchover and -failover
	freeze     time.Duration    // of -freeze
	prefix     string           // of -watch, -list and -delete
	prefixText string           // the prefix as it was typed
	byPrefix   bool             // -prefix was given, maybe empty
	mapName    string           // of data and of changes of the primary; empty: the default map
	yes        string           // of -drop-map and -delete
	from       string           // of -restore
	replace    bool             // of -restore
	key        string           // of writes
	revision   uint64           // of -get and -list; 0: the present one
	ttl        time.Duration    // of -put, where 0 is for ever, and of -lock
	monitors   []string
	timeout    time.Duration
	json       bool

	program []string      // of -lock and -on-role
	noWait  bool          // of -lock
	hold    time.Duration // of -lock

	can        protocol.Right // of -add-user
	secretFile string         // empty: connections are not encrypted, unless there is a user
	user       string
	passwordIn string // a file
	caFile     string
	certTo     string // of -add-user and -new-password; empty: they get a password
}

// parseArgs parses the command line. For -help it writes the usage to help and returns
// [flag.ErrHelp].
func parseArgs(args []string, env func(string) string, help io.Writer) (*invocation, error) {
	var in invocation
	var monitors, form string
	fs := flag.NewFlagSet("client", flag.ContinueOnError)
	fs.SetOutput(help)
	fs.Usage = func() { fmt.Fprint(help, usage) }
	for _, c := range commands {
		if c.operand == "" {
			fs.Bool(c.name, false, "")
		} else {
			fs.String(c.name, "", "`"+c.operand+"`")
		}
	}
	fs.String("get_state", "", "`primary|standby|NAME`") // another spelling of -get-state
	fs.StringVar(&in.mapName, "map", "", "`NAME`")
	fs.StringVar(&in.from, "from", "", "`NAME`")
	fs.BoolVar(&in.replace, "replace", false, "")
	fs.StringVar(&in.yes, "yes", "", "`NAME`")
	fs.StringVar(&in.file, "file", "", "`FILE`")
	fs.StringVar(&in.order.To, "to", "", "`NAME`")
	fs.BoolVar(&in.order.Force, "force", false, "")
	fs.StringVar(&in.order.Reason, "reason", "", "`TEXT`")
	fs.BoolVar(&in.order.PrimaryIsStopped, "primary-is-stopped", false, "")
	fs.DurationVar(&in.freeze, "for", defaultFreeze, "")
	fs.StringVar(&in.prefixText, "prefix", "", "`PREFIX`")
	fs.Uint64Var(&in.revision, "revision", 0, "`N`")
	fs.DurationVar(&in.ttl, "ttl", 0, "")
	fs.StringVar(&in.key, "idempotency-key", "", "`KEY`")
	fs.StringVar(&monitors, "monitor", "", "`host:port[,...]`")
	fs.StringVar(&in.secretFile, "secret-file", env(envSecretFile), "`FILE`")
	fs.StringVar(&in.user, "user", env(envUser), "`NAME`")
	fs.StringVar(&in.passwordIn, "password-file", env(envPassword), "`FILE`")
	fs.StringVar(&in.caFile, "ca-file", env(envCAFile), "`FILE`")
	fs.StringVar(&in.certTo, "cert", "", "`DIR`")
	fs.StringVar((*string)(&in.can), "can", "", "`read|write|admin`")
	fs.DurationVar(&in.timeout, "timeout", defaultTimeout, "")
	fs.StringVar(&form, "o", "", "`json|table`")
	fs.BoolVar(&in.noWait, "no-wait", false, "")
	fs.DurationVar(&in.hold, "hold", 0, "")
	args, in.program = splitProgram(fs, asFlags(fs, args))
	if err := flags.Parse(fs, args, ""); err != nil {
		return nil, err
	}
	if err := in.chooseCommand(fs); err != nil {
		return nil, err
	}
	if err := in.checkCommand(fs); err != nil {
		return nil, err
	}
	in.order.Map = in.mapName
	if err := in.chooseForm(form); err != nil {
		return nil, err
	}
	if in.timeout <= 0 {
		return nil, fmt.Errorf("-timeout %s is not positive: use a duration such as 5s", in.timeout)
	}
	var err error
	if in.monitors, err = monitorList(monitors, env(envMonitor)); err == nil {
		err = in.checkLogin()
	}
	return &in, err
}

// chooseCommand finds the command among the given flags, and sets its operand and its defaults.
func (in *invocation) chooseCommand(fs *flag.FlagSet) error {
	var chosen []string
	given := map[string]bool{}
	fs.Visit(func(f *flag.Flag) {
		given[f.Name] = true
		c := commandNamed(f.Name)
		if c == nil || (c.operand == "" && f.Value.String() == "false") {
			return
		}
		chosen = append(chosen, c.name)
		in.command = c
		if c.operand != "" {
			in.operand = f.Value.String()
		}
	})
	switch {
	case len(chosen) == 0 && in.file != "":
		return errors.New("-file belongs to -update: write -update -file " + in.file)
	case len(chosen) == 0:
		return errors.New("an action is missing: for example -status; -help lists all")
	case len(chosen) > 1:
		return fmt.Errorf("-%s are several actions: use one at a time", strings.Join(chosen, " and -"))
	case in.command.name != "update" && in.file != "":
		return fmt.Errorf("-file belongs to -update, and the action is -%s", in.command.name)
	}
	in.byPrefix = given["prefix"]
	if !given["ttl"] {
		in.ttl = in.command.ttl
	}
	if !given["timeout"] {
		in.timeout = cmp.Or(in.command.timeout, defaultTimeout)
	}
	return nil
}

// checkCommand checks the command line against the row of its command.
func (in *invocation) checkCommand(fs *flag.FlagSet) error {
	c := in.command
	if c.check != nil {
		err := c.check(in)
		if _, ok := errors.AsType[missing](err); ok {
			return fmt.Errorf("-%s needs %w", c.name, err)
		}
		if err != nil {
			return fmt.Errorf("-%s: %w", c.name, err)
		}
	}
	if err := in.checkOptions(fs); err != nil {
		return err
	}
	if c.confirm != nil {
		return c.confirm(in)
	}
	return nil
}

// checkOptions refuses an option that the command does not take: it might have been meant to restrict
// the command. Then it checks the values of options, and parses the prefix.
func (in *invocation) checkOptions(fs *flag.FlagSet) (err error) {
	name := in.command.name
	fs.Visit(func(f *flag.Flag) {
		if f.Name == "map" && in.mapName == "" && name == "restore" {
			err = errors.New("-map is empty: name a map, or leave it out to restore the whole cluster")
		}
		if of := commandsWith(f.Name); of != nil && !slices.Contains(of, name) {
			err = fmt.Errorf("-%s belongs to -%s, and the action is -%s", f.Name, strings.Join(of, " and -"), name)
		}
	})
	if err != nil {
		return err
	}
	if err := protocol.CheckReason(in.order.Reason); err != nil {
		return fmt.Errorf("-reason: %w", err)
	}
	if in.freeze <= 0 {
		return fmt.Errorf("-for %s is not positive: use a duration such as 5s", in.freeze)
	}
	if in.prefixText != "" {
		in.prefix, err = kv.ParseKeyText(in.prefixText)
		if err != nil {
			return fmt.Errorf("-prefix: %w", err)
		}
	}
	return nil
}

// newMonitor parses NAME=host:port.
func (in *invocation) newMonitor() (name, address string, err error) {
	name, address, _ = strings.Cut(in.operand, "=")
	if host, port, split := net.SplitHostPort(address); name == "" || split != nil || host == "" || port == "" {
		return "", "", fmt.Errorf("%q is not of the form NAME=host:port, for example m4=127.0.0.1:8110", in.operand)
	}
	return name, address, nil
}

// maintenance parses NAME=on or NAME=off.
func (in *invocation) maintenance() (name string, on bool, err error) {
	name, state, _ := strings.Cut(in.operand, "=")
	if name == "" || state != "on" && state != "off" {
		return "", false, fmt.Errorf("%q is not of the form NAME=on or NAME=off", in.operand)
	}
	return name, state == "on", nil
}

func (in *invocation) chooseForm(form string) error {
	if !slices.Contains([]string{"", "json", "table"}, form) {
		return fmt.Errorf("-o %q is not known: use json or table", form)
	}
	in.json = form == "json"
	return nil
}

// monitorList parses host:port[,...]. The flag takes precedence over the environment.
func monitorList(fromFlag, fromEnv string) ([]string, error) {
	list, origin := defaultMonitor, "-monitor"
	switch {
	case fromFlag != "":
		list = fromFlag
	case fromEnv != "":
		list, origin = fromEnv, envMonitor
	}
	var monitors []string
	for m := range strings.SplitSeq(list, ",") {
		m = strings.TrimSpace(m)
		host, port, err := net.SplitHostPort(m)
		if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || host == "" || strings.Contains(host, "/") {
			return nil, fmt.Errorf("%s: %q is not of the form host:port, for example %s", origin, m, defaultMonitor)
		}
		if err := protocol.CheckAddress(m); err != nil {
			return nil, fmt.Errorf("%s: %w", origin, err)
		}
		monitors = append(monitors, m)
	}
	return monitors, nil
}
