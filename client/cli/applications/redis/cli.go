package redis

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/program"
	"understudy.example/client/operations/proxysetup"
)

// cliCommand implements redis cli.
type cliCommand struct {
	operands []string // the proxy's name, and the arguments of redis-cli
}

func (c *cliCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "cli NAME [-- ARGS...]",
		Short: "Run redis-cli against a proxy that is installed on this machine",
		Long: `

Run it as root. It passes the password in $REDISCLI_AUTH, which ps does not
show. The exit code is that of redis-cli.`,
		Example: `
  understudy redis cli shop -- -n 1 dbsize`,

		MinArgs:     1,
		MaxArgs:     framework.UnlimitedArgs,
		UnusedFlags: framework.ConnectionFlags + " output timeout",
		Check: func(line framework.CommandLine) error {
			c.operands = line.Operands
			return nil
		},
		Route: framework.NoLogin,
	}
}

// Run replaces this process with redis-cli, which then has the terminal and the signals to itself.
func (c *cliCommand) Run(_ context.Context, s framework.Session) error {
	redisURL, err := proxysetup.URL(s.Machine, c.operands[0])
	if err != nil {
		return err
	}
	args, env, err := cliInvocation(redisURL, os.Environ())
	if err != nil {
		return err
	}

	path, err := exec.LookPath(args[0])
	if err != nil {
		return &program.ExitError{Code: program.ExitNotFound, Reason: "redis-cli is not in PATH: run apt install redis-tools"}
	}
	return fmt.Errorf("run %s: %w", path, syscall.Exec(path, append(args, c.operands[1:]...), env))
}

// cliInvocation returns the command line and the environment that connect redis-cli to redisURL.
func cliInvocation(redisURL string, inherited []string) (args, env []string, err error) {
	const variable = "REDISCLI_AUTH="

	u, err := url.Parse(redisURL)
	if err != nil { // The error would include the password.
		return nil, nil, errors.New("the proxy's redis.env has an invalid URL: install the proxy again")
	}

	env = slices.DeleteFunc(inherited, func(v string) bool { return strings.HasPrefix(v, variable) })
	if password, ok := u.User.Password(); ok {
		env = append(env, variable+password)
	}
	if u.Scheme == "unix" {
		return []string{"redis-cli", "-s", u.Path}, env, nil
	}
	return []string{"redis-cli", "-h", u.Hostname(), "-p", u.Port()}, env, nil
}
