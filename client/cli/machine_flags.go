package cli

import (
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"understudy.example/client/operations/setup"
)

// machineFlags holds the flags of init and join.
type machineFlags struct {
	options      setup.Options
	tokenFile    string
	hasTokenFile bool
}

func (m *machineFlags) registerMachine(f *pflag.FlagSet, nameUsage string) {
	f.StringVar(&m.tokenFile, "token-file", "", "read the join token from `FILE`")
	f.StringVar(&m.options.Name, "name", "", nameUsage)
	f.StringVar(&m.options.Listen, "listen", "", "`IP:PORT`, IP or :PORT (default: detected)")
	f.StringVar(&m.options.Advertise, "advertise", "", "`HOST[:PORT]` that other machines connect to (NAT, DNS name)")
}

// checkOptions validates the options of init and join.
func (m *machineFlags) checkOptions(line commandLine) error {
	if line.changed["memory"] && m.options.Memory == 0 { // It would be mistaken for an absent flag.
		return setup.ErrMemoryTooLow
	}
	return m.options.Check()
}

// errTokenArgument rejects an argument of init, join or cluster token. It does not quote the argument, which is
// probably a token.
var errTokenArgument = errors.New("the token is not accepted as an argument, because other users can read it in ps: " +
	"run join or init --replace, and enter it at the prompt, on standard input or with --token-file FILE")

// checkMachineCommand validates the command line of a command that finds its cluster through a token or this machine's
// settings.
func checkMachineCommand(line commandLine) error {
	for _, name := range []string{"monitor", "secret-file", "user", "password-file", "ca-file", "login", "output"} {
		if line.changed[name] {
			return fmt.Errorf("this command does not accept --%s: it uses the token and this machine's settings", name)
		}
	}
	if len(line.operands) > 0 {
		return errTokenArgument
	}
	return nil
}
