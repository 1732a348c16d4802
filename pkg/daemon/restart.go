package daemon

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// restartInterval is the time between two checks. A fault is reported once two in a row have found it, so that a file
// that is being replaced, or a unit that is disabled just before it is stopped, raises no alarm.
const restartInterval = 15 * time.Second

// chownedFiles may belong to root, because deploy/package/daemon.service gives them to the account before each start.
var chownedFiles = []string{"/etc/understudy/secret", "/etc/understudy/bucket-key"}

// restartCheck finds out whether a packaged daemon would start again. A running process has no need for its unit, its
// program or its settings, so a mistake in them would otherwise show only after a reboot. The check only reads files,
// and only the status uses its result.
type restartCheck struct {
	root    systemd.Root
	kind    string // "monitor" or "node"
	program string // the path of the binary
	flags   *pflag.FlagSet
	// parse validates the daemon's command line with settings in front of it, and returns the resulting flags.
	parse        func(settings []string) (*pflag.FlagSet, error)
	checkSetting envfile.Check

	// Only what existed at the start can go missing. A directory service may provide the account, and a drop-in the
	// settings.
	hadAccount, hadSettings bool

	fault    atomic.Pointer[wire.RestartFault]
	unusable atomic.Pointer[wire.UnusableSettings]
}

// newRestartCheck returns nil unless the process runs in the package's unit for kind.
func newRestartCheck(root systemd.Root, kind string, flags *pflag.FlagSet) *restartCheck {
	c := &restartCheck{root: root, kind: kind, flags: flags}
	program, err := os.Executable()
	if err != nil || !root.IsRunningAs(c.unit()) {
		return nil
	}

	c.program = program
	return c
}

func (c *restartCheck) unit() string { return "understudy-" + c.kind + ".service" }

func (c *restartCheck) settingsFile() string { return "/etc/understudy/" + c.kind + ".env" }

// RestartFault returns what would keep this process from starting again, or nil if nothing is known. It does not block.
func (o Options) RestartFault() *wire.RestartFault {
	if o.restart == nil {
		return nil
	}
	return o.restart.fault.Load()
}

// UnusableSettings returns lines that one of this machine's units could not use, or nil. It does not block.
func (o Options) UnusableSettings() *wire.UnusableSettings {
	if o.restart == nil {
		return nil
	}
	return o.restart.unusable.Load()
}

// CheckRestart keeps [Options.RestartFault] and [Options.UnusableSettings] current until ctx is done. It returns
// immediately unless [Main] runs in one of the package's units.
func (o Options) CheckRestart(ctx context.Context) error {
	c := o.restart
	if c == nil {
		return nil
	}

	c.hadAccount = c.listsAccount()
	_, err := os.Stat(c.root.Path(c.settingsFile()))
	c.hadSettings = err == nil

	var previous wire.RestartFault
	for wake.Sleep(ctx, wake.Until(restartInterval)) == nil {
		c.unusable.Store((*wire.UnusableSettings)(envfile.FirstReport(c.root)))

		fault, err := c.check()
		switch reported := c.fault.Load(); {
		case err == nil:
			c.fault.Store(nil)
		case fault == previous && (reported == nil || *reported != fault):
			o.Log.Warn().Err(err).Msg("a restart would fail")
			c.fault.Store(&fault)
		}
		previous = fault
	}
	return nil
}

// check returns the first fault, in the order in which a start would meet it. The error is only for the log, because it
// can quote a secret setting. A masked unit needs no check: systemd ignores its notifications, so the watchdog stops it.
func (c *restartCheck) check() (wire.RestartFault, error) {
	switch {
	case !c.root.IsEnabled(c.unit()):
		return wire.RestartFault{Kind: wire.RestartDisabled}, errors.New("the unit is disabled")
	case c.hadAccount && !c.listsAccount():
		return wire.RestartFault{Kind: wire.RestartPackage}, errors.New("the service account is missing")
	}
	if info, err := os.Stat(c.program); err != nil || info.Mode()&0o111 == 0 {
		return wire.RestartFault{Kind: wire.RestartPackage}, fmt.Errorf("%s is missing or not executable", c.program)
	}

	flags, err := c.parseSettings()
	if err != nil {
		return wire.RestartFault{Kind: wire.RestartSettings, File: c.settingsFile()}, err
	}

	var fault wire.RestartFault
	flags.Visit(func(f *pflag.Flag) {
		if err != nil {
			return
		}

		name := f.Value.String()
		switch err = checkFile(f); {
		case err == nil:
		case errors.Is(err, fs.ErrPermission) && slices.Contains(chownedFiles, name):
			err = nil
		case filepath.IsAbs(name):
			fault = wire.RestartFault{Kind: wire.RestartFile, File: protocol.SanitizeLine(name, protocol.MaxFaultLength)}
		default: // It may be a secret that was pasted in place of its file's name.
			fault = wire.RestartFault{Kind: wire.RestartSettings, File: c.settingsFile()}
		}
	})
	return fault, err
}

func (c *restartCheck) listsAccount() bool {
	accounts, err := os.ReadFile(c.root.Path("/etc/passwd"))
	return err == nil && bytes.Contains(accounts, []byte("\nunderstudy:"))
}

// parseSettings returns the flags with which the daemon would start, given the current contents of its settings file.
func (c *restartCheck) parseSettings() (*pflag.FlagSet, error) {
	// Other errors prove nothing, because systemd reads the file as root.
	text, err := os.ReadFile(c.root.Path(c.settingsFile()))
	if c.hadSettings && errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}

	variables := envfile.Variables(envfile.Usable(envfile.Text(text), c.checkSetting))
	var settings []string
	c.flags.VisitAll(func(f *pflag.Flag) {
		if v := variables[variableFor(f.Name)]; v.IsCertain && v.Value != "" {
			settings = append(settings, "--"+f.Name+"="+v.Value)
		}
	})
	return c.parse(settings)
}

// checkFile returns an error if the daemon could not load the file that a flag names, if any.
func checkFile(f *pflag.Flag) error {
	name := f.Value.String()
	if placeholder, _ := pflag.UnquoteUsage(f); placeholder != "file" || name == "" {
		return nil
	}

	info, err := os.Stat(name)
	if err == nil && !info.Mode().IsRegular() {
		return nil // A pipe can be read only once.
	}
	if err != nil {
		return err
	}

	text, err := os.ReadFile(name)
	if err != nil || f.Name != "secret-file" {
		return err
	}
	_, err = secure.ParseSecret(name, text)
	return err
}
