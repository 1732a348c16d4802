package daemon

import (
	"os"
	"regexp"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/sys/flags"
)

// variableFor returns the environment variable that sets the named flag.
func variableFor(name string) string {
	return EnvPrefix + "_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// IsSetInEnv reports whether an environment variable sets the named flag.
func IsSetInEnv(name string) bool { return os.Getenv(variableFor(name)) != "" }

// foreignVariable matches environment entries that start with [EnvPrefix] but are meant for other programs. The CLI's
// variables are inherited from the operator's shell and may be needed by hook commands. Kubernetes sets the rest for
// any service whose name starts with understudy.
var foreignVariable = regexp.MustCompile(`^` + EnvPrefix + `_(LOGIN|USER|PASSWORD_FILE|CA_FILE)=` +
	`|^\w+(_SERVICE_HOST=|_SERVICE_PORT|_PORT_\d+_|_PORT=tcp://)`)

// readEnvironment sets the flags that the command line did not set from the non-empty variables in environ.
//
// It returns the variables that start with [EnvPrefix] but have no effect, each with the reason. These are not errors,
// because a daemon must start with an environment file written for a newer version. The reasons omit the values,
// because a webhook URL may be secret.
func readEnvironment(fs *pflag.FlagSet, environ []string) (ignored map[string]string, err error) {
	byVariable := map[string]*pflag.Flag{}
	fs.VisitAll(func(f *pflag.Flag) { byVariable[variableFor(f.Name)] = f })

	ignored = map[string]string{}
	for _, entry := range environ {
		variable, value, _ := strings.Cut(entry, "=")
		if !strings.HasPrefix(variable, EnvPrefix+"_") || value == "" || foreignVariable.MatchString(entry) {
			continue
		}

		switch f := byVariable[variable]; {
		case f == nil:
			ignored[variable] = describeUnknown(fs, variable)
		case !f.Changed:
			if err := flags.SetFromVariable(fs, f.Name, variable, value); err != nil {
				return nil, err
			}
		case f.Value.String() != value:
			ignored[variable] = "overridden by --" + f.Name + " on the command line"
		}
	}

	// UNDERSTUDY_MONITOR belongs to the CLI too, but on a node without --monitors it was probably meant for that flag.
	if f := fs.Lookup("monitors"); f == nil || f.Changed {
		delete(ignored, variableFor("monitor"))
	}
	return ignored, nil
}

// describeUnknown explains that variable corresponds to no flag, and suggests one that does.
func describeUnknown(fs *pflag.FlagSet, variable string) string {
	if similar := flags.Similar(fs, strings.TrimPrefix(variable, EnvPrefix+"_")); similar != "" {
		return fs.Name() + " has no such setting: did you mean " + variableFor(similar) + "?"
	}
	return fs.Name() + " has no such setting: --help lists all flags"
}
