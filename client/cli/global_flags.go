package cli

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/rs/zerolog"
	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

const (
	defaultMonitor = "127.0.0.1:8080"
	defaultTimeout = 5 * time.Second
)

// Environment variables that supply defaults for the global flags.
const (
	envLogin        = "UNDERSTUDY_LOGIN"
	envMonitor      = "UNDERSTUDY_MONITOR"
	envSecretFile   = "UNDERSTUDY_SECRET_FILE"
	envUser         = "UNDERSTUDY_USER"
	envPasswordFile = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile       = "UNDERSTUDY_CA_FILE"
)

// globalFlags holds the flags that every command has, and the connection settings derived from them.
type globalFlags struct {
	changed map[string]bool // the flags on the command line
	timeout time.Duration
	format  string // raw value of -o
	json    bool

	monitorFlag string   // raw value of --monitor
	addresses   []string // host:port of each process to contact
	needsTLS    bool     // a monitor was given as an https URL
	advice      string   // what to do if none responds; empty for the default

	secretFile   string // if both this and user are empty, connections are unencrypted
	user         string
	passwordFile string
	caFile       string
	loginFile    string // replaces the addresses and the four fields above
}

func (g *globalFlags) register(f *pflag.FlagSet, env func(string) string) {
	f.StringVar(&g.monitorFlag, "monitor", "", "monitor `HOST:PORT`[,...] [$"+envMonitor+"]")
	f.StringVar(&g.loginFile, "login", "", "login `FILE` from user add [$"+envLogin+"]")
	f.StringVarP(&g.format, "output", "o", "", "output `FORMAT`: json, table or, for status, wide")
	f.DurationVar(&g.timeout, "timeout", 0, "give up after this `TIME` (5s for most commands)")

	fromEnv := func(p *string, name, variable, usage string) {
		f.StringVar(p, name, "", usage+" [$"+variable+"]")
		*p = env(variable)
	}

	fromEnv(&g.secretFile, "secret-file", envSecretFile, "`FILE` with the cluster secret")
	fromEnv(&g.user, "user", envUser, "log in as user `NAME`")
	fromEnv(&g.passwordFile, "password-file", envPasswordFile, "`FILE` with the password")
	fromEnv(&g.caFile, "ca-file", envCAFile, "`FILE` with the CA certificate")
}

// complete applies the command's default timeout, and validates --timeout and -o.
func (g *globalFlags) complete(spec spec, line commandLine) error {
	g.changed = line.changed
	g.json = g.format == "json"
	if !g.changed["timeout"] {
		g.timeout = cmp.Or(spec.timeout, defaultTimeout)
	}

	switch {
	case g.timeout <= 0:
		return fmt.Errorf("--timeout %s is not positive: use a duration such as 5s", g.timeout)
	case g.format == "wide" && !spec.hasWideOutput:
		return errors.New("only status has the output format wide: use json or table")
	case !slices.Contains([]string{"", "json", "table", "wide"}, g.format):
		return fmt.Errorf("unknown output format %q: use json or table", g.format)
	}
	return nil
}

var errNoLoginFileName = errors.New("missing login file name, such as shop.login")

// checkLoginFlag validates --login for a command with the route r.
func (g *globalFlags) checkLoginFlag(r route) error {
	switch {
	case !g.changed["login"]:
		return nil
	case g.loginFile == "" || g.loginFile == "-":
		return errNoLoginFileName
	case r == noLogin:
		return errors.New("this command does not log in: omit --login")
	}
	return nil
}

// resolveConnection chooses the addresses and credentials from the flags and the environment. It reads no files.
func (g *globalFlags) resolveConnection(r route, env func(string) string) error {
	if r != noLogin {
		if err := g.chooseLoginFile(env); err != nil {
			return err
		}
	}
	if g.loginFile != "" && g.monitorFlag == "" {
		return nil
	}

	if err := g.parseMonitors(env(envMonitor)); err != nil {
		return err
	}
	return g.checkCredentials()
}

// chooseLoginFile selects the login file and rejects conflicting options. The flag overrides all environment variables,
// so --login also works in a shell configured for the operator.
func (g *globalFlags) chooseLoginFile(env func(string) string) error {
	origin := "--login"
	if g.loginFile == "" {
		origin, g.loginFile = envLogin, env(envLogin)
	}
	if g.loginFile == "" {
		return nil
	}

	for _, other := range []struct{ flag, variable string }{
		{"monitor", envMonitor},
		{"secret-file", envSecretFile},
		{"user", envUser},
		{"password-file", envPasswordFile},
		{"ca-file", envCAFile},
	} {
		if other.flag == "monitor" && g.monitorFlag != "" {
			continue // The flag overrides the file's addresses, for a tunnel such as kubectl port-forward.
		}

		const conflict = "%s conflicts with %s: the login file contains the addresses and credentials, so unset one of the two"
		if g.changed[other.flag] {
			return fmt.Errorf(conflict, origin, "--"+other.flag)
		}
		if origin == envLogin && env(other.variable) != "" {
			return fmt.Errorf(conflict, origin, other.variable)
		}
	}

	g.secretFile, g.user, g.passwordFile, g.caFile = "", "", "", ""
	g.advice = "is the cluster running? If its addresses have changed, update the login file on a cluster machine " +
		"with understudy user refresh-login " + g.loginFile
	if g.monitorFlag != "" {
		g.advice = "check --monitor, or omit it to use the addresses in " + g.loginFile
	}
	return nil
}

// parseMonitors parses a list of addresses or URLs. The flag takes precedence over the environment.
func (g *globalFlags) parseMonitors(fromEnv string) (err error) {
	list, origin := defaultMonitor, "--monitor"
	switch {
	case g.monitorFlag != "":
		list = g.monitorFlag
	case fromEnv != "":
		list, origin = fromEnv, envMonitor
	}

	g.addresses, g.needsTLS, err = addrlist.ParseAddresses(strings.Split(list, ","))
	if err != nil {
		return fmt.Errorf("%s: %w", origin, err)
	}
	return nil
}

// checkCredentials rejects incomplete or conflicting credentials.
func (g *globalFlags) checkCredentials() error {
	switch {
	case g.user == "" && (g.passwordFile != "" || g.caFile != ""):
		return errors.New("--password-file and --ca-file require --user")
	case g.user != "" && g.passwordFile == "":
		return errors.New("--user requires --password-file with the password from understudy user add")
	case g.user != "" && g.secretFile != "":
		return errors.New("--user and --secret-file are mutually exclusive")
	}
	return nil
}

// newLogin loads the cluster credentials. Call it only once, because the files may be pipes.
func (g *globalFlags) newLogin(log zerolog.Logger) (*secure.Login, error) {
	credentials := secure.Credentials{
		SecretFile:   g.secretFile,
		User:         g.user,
		PasswordFile: g.passwordFile,
		CAFile:       g.caFile,
		LoginFile:    g.loginFile,
	}
	return secure.NewLogin(credentials, dialer.TCP().Dial, log)
}
