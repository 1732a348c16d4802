package framework

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"al.essio.dev/pkg/shellescape"
	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/secure"
)

// Defaults of --monitor and --timeout.
const (
	DefaultMonitor = "127.0.0.1:8080"
	DefaultTimeout = 5 * time.Second
)

// Environment variables that supply defaults for the global flags.
const (
	envLogin        = "UNDERSTUDY_LOGIN"
	EnvMonitor      = "UNDERSTUDY_MONITOR"
	envSecretFile   = "UNDERSTUDY_SECRET_FILE"
	envUser         = "UNDERSTUDY_USER"
	envPasswordFile = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile       = "UNDERSTUDY_CA_FILE"
)

// GlobalFlags holds the flags that every command has, and the connection settings derived from them.
type GlobalFlags struct {
	Changed map[string]bool // the flags on the command line
	Timeout time.Duration
	Format  string // raw value of -o
	JSON    bool

	MonitorFlag string   // raw value of --monitor
	Addresses   []string // host:port of each process to contact
	needsTLS    bool     // a monitor was given as an https URL
	advice      string   // what to do if none responds; empty for the default

	SecretFile   string // if both this and User are empty, connections are unencrypted
	User         string
	passwordFile string
	caFile       string
	LoginFile    string // replaces the addresses and the four fields above
}

func (g *GlobalFlags) register(f *pflag.FlagSet, env func(string) string) {
	f.StringVar(&g.MonitorFlag, "monitor", "", "monitor `HOST:PORT`[,...] [$"+EnvMonitor+"]")
	f.StringVar(&g.LoginFile, "login", "", "login `FILE` from user add [$"+envLogin+"]")
	f.StringVarP(&g.Format, "output", "o", "", "output `FORMAT`: json, table or, for status, wide")
	f.DurationVar(&g.Timeout, "timeout", 0, "give up after this `TIME` (5s for most commands)")

	fromEnv := func(p *string, name, variable, usage string) {
		f.StringVar(p, name, "", usage+" [$"+variable+"]")
		*p = env(variable)
	}

	fromEnv(&g.SecretFile, "secret-file", envSecretFile, "`FILE` with the cluster secret")
	fromEnv(&g.User, "user", envUser, "log in as user `NAME`")
	fromEnv(&g.passwordFile, "password-file", envPasswordFile, "`FILE` with the password")
	fromEnv(&g.caFile, "ca-file", envCAFile, "`FILE` with the CA certificate")
}

// complete applies the command's default timeout, and validates --timeout and -o.
func (g *GlobalFlags) complete(spec Spec, line CommandLine) error {
	g.Changed = line.Changed
	g.JSON = g.Format == "json"
	if !g.Changed["timeout"] {
		g.Timeout = cmp.Or(spec.Timeout, DefaultTimeout)
	}

	switch {
	case g.Timeout <= 0:
		return fmt.Errorf("--timeout %s is not positive: use a duration such as 5s", g.Timeout)
	case g.Format == "wide" && !spec.HasWideOutput:
		return errors.New("only status has the output format wide: use json or table")
	case !slices.Contains([]string{"", "json", "table", "wide"}, g.Format):
		return fmt.Errorf("unknown output format %q: use json or table", g.Format)
	}
	return nil
}

// ErrNoLoginFileName rejects a flag that requires a login file's name, but has none.
var ErrNoLoginFileName = errors.New("missing login file name, such as shop.login")

// checkLoginFlag validates --login for a command with the route r.
func (g *GlobalFlags) checkLoginFlag(r Route) error {
	switch {
	case !g.Changed["login"]:
		return nil
	case g.LoginFile == "" || g.LoginFile == "-":
		return ErrNoLoginFileName
	case r == NoLogin:
		return errors.New("this command does not log in: omit --login")
	}
	return nil
}

// resolveConnection chooses the addresses and credentials from the flags and the environment. It reads no files.
func (g *GlobalFlags) resolveConnection(r Route, env func(string) string) error {
	if r != NoLogin {
		if err := g.chooseLoginFile(env); err != nil {
			return err
		}
	}
	if g.LoginFile != "" && g.MonitorFlag == "" {
		return nil
	}

	if err := g.parseMonitors(env(EnvMonitor)); err != nil {
		return err
	}
	return g.checkCredentials()
}

// chooseLoginFile selects the login file and rejects conflicting options. The flag overrides all environment variables,
// so --login also works in a shell configured for the operator.
func (g *GlobalFlags) chooseLoginFile(env func(string) string) error {
	origin := "--login"
	if g.LoginFile == "" {
		origin, g.LoginFile = envLogin, env(envLogin)
	}
	if g.LoginFile == "" {
		return nil
	}

	for _, other := range []struct{ flag, variable string }{
		{"monitor", EnvMonitor},
		{"secret-file", envSecretFile},
		{"user", envUser},
		{"password-file", envPasswordFile},
		{"ca-file", envCAFile},
	} {
		if other.flag == "monitor" && g.MonitorFlag != "" {
			continue // The flag overrides the file's addresses, for a tunnel such as kubectl port-forward.
		}

		const conflict = "%s conflicts with %s: the login file contains the addresses and credentials, so unset one of the two"
		if g.Changed[other.flag] {
			return fmt.Errorf(conflict, origin, "--"+other.flag)
		}
		if origin == envLogin && env(other.variable) != "" {
			return fmt.Errorf(conflict, origin, other.variable)
		}
	}

	g.SecretFile, g.User, g.passwordFile, g.caFile = "", "", "", ""
	g.advice = "is the cluster running? If its addresses have changed, update the login file on a cluster machine " +
		"with understudy user refresh-login " + shellescape.Quote(g.LoginFile)
	if g.MonitorFlag != "" {
		g.advice = "check --monitor, or omit it to use the addresses in " + g.LoginFile
	}
	return nil
}

// parseMonitors parses a list of addresses or URLs. The flag takes precedence over the environment.
func (g *GlobalFlags) parseMonitors(fromEnv string) (err error) {
	list, origin := DefaultMonitor, "--monitor"
	switch {
	case g.MonitorFlag != "":
		list = g.MonitorFlag
	case fromEnv != "":
		list, origin = fromEnv, EnvMonitor
	}

	g.Addresses, g.needsTLS, err = addrlist.ParseAddresses(strings.Split(list, ","))
	if err != nil {
		return fmt.Errorf("%s: %w", origin, err)
	}
	return nil
}

// checkCredentials rejects incomplete or conflicting credentials.
func (g *GlobalFlags) checkCredentials() error {
	switch {
	case g.User == "" && (g.passwordFile != "" || g.caFile != ""):
		return errors.New("--password-file and --ca-file require --user")
	case g.User != "" && g.passwordFile == "":
		return errors.New("--user requires --password-file with the password from understudy user add")
	case g.User != "" && g.SecretFile != "":
		return errors.New("--user and --secret-file are mutually exclusive")
	}
	return nil
}

// credentials returns the cluster credentials. Load them only once, because the files may be pipes.
func (g *GlobalFlags) credentials() secure.Credentials {
	return secure.Credentials{
		SecretFile:   g.SecretFile,
		User:         g.User,
		PasswordFile: g.passwordFile,
		CAFile:       g.caFile,
		LoginFile:    g.LoginFile,
	}
}
