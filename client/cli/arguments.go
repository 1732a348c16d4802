package cli

import (
	"context"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/keyfile"
	"understudy.example/client/lock"
	"understudy.example/client/proxy"
	"understudy.example/client/setup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const (
	defaultMonitor        = "127.0.0.1:8080"
	defaultTimeout        = 5 * time.Second
	defaultFreezeDuration = 5 * time.Second
	// standbyTimeout is the default wait for a standby, which may have to restart and catch up first.
	standbyTimeout = 30 * time.Second
	// backupTimeout is the default of --timeout for backups and restores. They send thousands of requests, and fail
	// if a single one times out.
	backupTimeout = time.Minute
	// membershipTimeout is the default of --timeout for a membership change, which takes up to 12 s if it tests a
	// witness. The request's deadline is a tenth before the timeout.
	membershipTimeout = 15 * time.Second
)

// Environment variables that supply defaults for the global flags.
const (
	envLogin        = "UNDERSTUDY_LOGIN"
	envMonitor      = "UNDERSTUDY_MONITOR"
	envSecretFile   = "UNDERSTUDY_SECRET_FILE"
	envUser         = "UNDERSTUDY_USER"
	envPasswordFile = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile       = "UNDERSTUDY_CA_FILE"
	envSSE          = "UNDERSTUDY_BACKUP_SSE"
	envSSEKeyID     = "UNDERSTUDY_BACKUP_SSE_KMS_KEY_ID"
)

// route selects the processes to which a command sends its requests.
type route int

const (
	// toMonitors is for admin requests, which a node could only forward.
	toMonitors route = iota
	// toAny falls back to the nodes while no monitor is reachable.
	toAny
	// toLocalNode is like toAny, but tries this machine's node first, because the result describes the responder.
	toLocalNode
	// noLogin is for commands that need no cluster, or that find it through a token or this machine's settings.
	noLogin
)

// command is a leaf of the command tree: its syntax, its help and its implementation.
type command struct {
	use, short, long, example string
	aliases, suggestFor       string // separated by spaces
	minArgs, maxArgs          int    // the number of operands; a maxArgs of 0 means minArgs
	runsProgram               bool   // a program and its arguments follow "--"
	flags                     func(*pflag.FlagSet)
	unusedFlags               string // global flags that would have no effect, separated by spaces

	route       route
	timeout     time.Duration // the default of --timeout; 0 means defaultTimeout
	failureCode int           // the exit code of errors that have no other one; 0 means 1

	check        func(*arguments) error // validates operands and flags; may be nil
	printsSecret func(*arguments) bool  // reports whether standard output must be private; may be nil
	run          func(runner, context.Context) error
}

// arguments is a parsed command line.
type arguments struct {
	command      *command
	operands     []string
	operand      string          // the first operand, if any
	program      []string        // the words after "--"
	changedFlags map[string]bool // the flags on the command line

	// Global flags.
	monitorFlag  string   // raw value of --monitor
	monitors     []string // host:port of each monitor
	needsTLS     bool     // a monitor was given as an https URL
	advice       string   // what to do if none responds; empty for the default
	timeout      time.Duration
	format       string // raw value of -o
	json         bool
	secretFile   string // if both this and user are empty, connections are unencrypted
	user         string
	passwordFile string
	caFile       string
	loginFile    string // replaces the monitors and the four fields above

	// Flags of individual commands.
	setup           setup.Options
	tokenFile       string
	mapName         string // empty means the default map; for backups and users, all maps
	usesLoginMap    bool   // mapName defaults to the login file's map
	allMaps         bool
	prefix          string // the decoded prefix
	hasPrefix       bool
	revision        uint64 // 0 means the current revision
	ttl             time.Duration
	keepTTL         bool
	ifRevision      kv.Revision // 0 if the flag is unset
	ifAbsent        bool
	limit           int // 0 means no limit
	delta           int64
	delimiter       string
	idempotencyKey  string
	file            string
	fileFormat      keyfile.Format
	quiet           bool
	raw             bool
	confirmation    string
	sourceMap       string
	keep            int // 0 keeps all backups
	encryption      archive.Encryption
	replace         bool
	ignoreAge       bool
	dryRun          bool
	follow          bool
	finish          bool
	change          wire.PrimaryChangeRequest
	lock            lock.Options
	permission      protocol.Permission
	certDir         string // without it, a user gets a password instead of a certificate
	newLoginFile    string // "-" means standard output
	newPasswordFile string
	freezeDuration  time.Duration
	port            int // 0 picks a free port
	proxy           proxy.Settings
	memory          int64 // bytes
}

// standbyWait returns how long to wait for an expected standby while the monitors respond.
func (a *arguments) standbyWait() time.Duration {
	if a.changedFlags["timeout"] {
		return a.timeout
	}
	return standbyTimeout
}
