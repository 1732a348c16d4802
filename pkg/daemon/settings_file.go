package daemon

import (
	"io"
	"strings"

	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/spool"
)

// serviceAccount runs the daemons in the package's units.
const serviceAccount = "understudy"

// settingCheck returns the check for a daemon's settings file. options is as for [Main].
func settingCheck[O Settings](options func([]string, *spool.Writer) (O, error), account string) envfile.Check {
	parse := func(args ...string) (O, error) {
		discard := spool.New(io.Discard)
		defer discard.Close()
		return options(args, discard)
	}

	checkEntry := func(e envfile.Entry) error {
		name, ok := flagFor(e)
		if !ok {
			return nil
		}

		check := func() error {
			o, err := parse("--" + name + "=" + e.Value)
			if err != nil {
				return err
			}
			return checkFile(o.common().flags.Lookup(name))
		}
		if e.IsExported { // It may never have had an effect, so nobody has noticed if only root can read its file.
			return runAs(account, check)
		}
		return check()
	}

	checkTogether := func(variables map[string]envfile.Entry) error {
		args := []string{"--data=/var/lib/understudy"} // The unit gives a directory in it.
		for _, e := range variables {
			if name, ok := flagFor(e); ok {
				args = append(args, "--"+name+"="+e.Value)
			}
		}

		o, err := parse(args...)
		if err != nil {
			return err
		}
		return o.Validate()
	}
	return envfile.Check{Entry: checkEntry, Together: checkTogether}
}

// flagFor returns the name of the flag that e is meant to set, unless it has no value that can be checked.
func flagFor(e envfile.Entry) (name string, ok bool) {
	suffix, isOurs := strings.CutPrefix(e.Name, EnvPrefix+"_")
	if !isOurs || e.Value == "" || !e.IsCertain || suffix == "MONITOR" || foreignVariable.MatchString(e.Name+"="+e.Value) {
		return "", false
	}
	return strings.ToLower(strings.ReplaceAll(suffix, "_", "-")), true
}
