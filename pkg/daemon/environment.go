package daemon

import (
	"flag"
	"os"
	"regexp"
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/flags"
)

var parser = flags.Parser{EnvPrefix: EnvPrefix}

// IsSetInEnv reports whether an environment variable sets the named flag.
func IsSetInEnv(name string) bool {
	return os.Getenv(EnvPrefix+"_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))) != ""
}

// foreignVariable matches environment entries that start with [EnvPrefix] but are meant for other programs. The CLI's
// variables are inherited from the operator's shell and may be needed by hook commands. Kubernetes sets the rest for
// any service whose name starts with understudy.
var foreignVariable = regexp.MustCompile(`^` + EnvPrefix + `_(LOGIN|MONITOR|USER|PASSWORD_FILE|CA_FILE)=` +
	`|^\w+(_SERVICE_HOST=|_SERVICE_PORT|_PORT_\d+_|_PORT=tcp://)`)

// warnIgnoredVariables logs each entry of environ that starts with [EnvPrefix] but has no effect. fs must already have
// parsed args. These are not errors, because a daemon must start with an environment file written for a newer version.
// Values are omitted because a webhook URL may be secret.
func warnIgnoredVariables(log zerolog.Logger, fs *flag.FlagSet, args, environ []string) {
	monitorsUnset := fs.Lookup("monitors") != nil
	fs.Visit(func(f *flag.Flag) { monitorsUnset = monitorsUnset && f.Name != "monitors" })
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		// On a node without --monitors, the CLI's variable was probably meant for that flag.
		isMisnamed := monitorsUnset && name == EnvPrefix+"_MONITOR"
		if foreignVariable.MatchString(entry) && !isMisnamed {
			continue
		}
		if err := parser.CheckVariable(fs, args, name, value); err != nil {
			log.Warn().Str("variable", name).Str("detail", err.Error()).Msg("ignoring environment variable")
		}
	}
}
