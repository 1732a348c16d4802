package machine

import (
	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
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
func (m *machineFlags) checkOptions(line framework.CommandLine) error {
	if line.Changed["memory"] && m.options.Memory == 0 { // It would be mistaken for an absent flag.
		return setup.ErrMemoryTooLow
	}
	return m.options.Check()
}
