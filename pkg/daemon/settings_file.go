package daemon

import (
	"io"
	"os"
	"os/user"
	"strconv"
	"strings"
	"syscall"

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

// runAs calls f with the file permissions of account, if that exists and this process runs as root. It affects all
// goroutines.
func runAs(account string, f func() error) error {
	u, err := user.Lookup(account)
	if err != nil || os.Geteuid() != 0 {
		return f()
	}

	uid, _ := strconv.Atoi(u.Uid)
	names, _ := u.GroupIds()
	var groups []int
	for _, name := range names {
		gid, _ := strconv.Atoi(name)
		groups = append(groups, gid)
	}
	gid, _ := strconv.Atoi(u.Gid)

	ownGroup := os.Getegid()
	ownGroups, _ := os.Getgroups()
	_, _, _ = syscall.Setgroups(groups), syscall.Setegid(gid), syscall.Seteuid(uid) // A container may forbid them.
	err = f()
	_ = syscall.Seteuid(0)
	_, _ = syscall.Setegid(ownGroup), syscall.Setgroups(ownGroups)
	return err
}
