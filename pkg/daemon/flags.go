package daemon

import (
	"flag"

	"understudy.example/pkg/sys/flags"
)

// EnvPrefix is the prefix of the environment variables for a daemon's flags.
const EnvPrefix = "UNDERSTUDY"

// ParseFlags parses a daemon's command line and environment into fs. The variable
// UNDERSTUDY_HEARTBEAT_EXPIRY sets -heartbeat-expiry, and the command line takes precedence.
// -help prints the usage and returns [flag.ErrHelp].
func ParseFlags(fs *flag.FlagSet, args []string) error {
	return flags.Parse(fs, args, EnvPrefix)
}
