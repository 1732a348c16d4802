package envfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/systemd"
)

// IsPrepare reports whether a program's arguments, without its name, are those with which a unit asks for [Main].
func IsPrepare(args []string) bool { return len(args) == 2 && args[0] == "--prepare-settings" }

// Main runs [Prepare] on the file in args, and returns the exit code.
func Main(args []string, check Check, stderr io.Writer) int {
	os.Clearenv() // It has the earlier translation, and the faults of other lines.
	if err := Prepare("/", args[1], check, stderr); err != nil {
		_, _ = fmt.Fprintf(stderr, "prepare %s: %v\n", args[1], err)
		return problem.ExitFailed
	}
	return problem.ExitOK
}

// runDir holds the translations and reports. Only root may write there, because the variables also reach the commands that a
// unit runs as root.
const runDir = "/run/understudy-settings"

// maxReportedLines keeps a [Report] small enough for every heartbeat.
const maxReportedLines = 5

// Report lists the first lines of a settings file that its unit could not use when it last started.
type Report struct {
	File  string
	Lines []int
}

// Check decides which assignments a unit can use. Its errors go to the unit's log.
type Check struct {
	// Entry returns an error if the unit cannot use an assignment, whatever the others are.
	Entry func(Entry) error
	// Together, if set, returns an error if the unit would not start with these variables, each of which has passed Entry.
	Together func(map[string]Entry) error
}

// Prepare translates a settings file for systemd, which silently skips a line that begins with "export" or a byte order
// mark, and a whole file that has UTF-16 or an invalid byte. A unit calls it as root before it starts, and then reads the
// translation, which has the file's path under [runDir].
//
// A line that cannot be used never keeps the unit from starting. It is written to log, and returned by [FirstReport].
func Prepare(root systemd.Root, file string, check Check, log io.Writer) error {
	data, err := os.ReadFile(root.Path(file))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	var translation strings.Builder
	report := Report{File: file}
	for _, e := range Usable(Text(data), check) {
		if e.Name != "" {
			translation.WriteString(e.Name + "=" + e.written + "\n")
		}
		if e.Fault != nil {
			_, _ = fmt.Fprintf(log, "unusable setting in %s, line %d: %v\n", file, e.Line, e.Fault)
			report.Lines = append(report.Lines, e.Line)
		}
	}
	report.Lines = report.Lines[:min(len(report.Lines), maxReportedLines)]
	reportText, err := json.Marshal(report)
	if err != nil {
		return err
	}

	target := root.Path(filepath.Join(runDir, file))
	if err := makePublicDirs(root, filepath.Dir(filepath.Join(runDir, file))); err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(target, []byte(translation.String()), 0o600),
		os.WriteFile(target+reportSuffix, reportText, 0o600),
		os.Chmod(target+reportSuffix, 0o644), //nolint:gosec // the daemons read it, and it has no values
	)
}

// Forget deletes what [Prepare] has written for a file, or for the files in a directory. Whoever removes a settings file
// must call it, because the translation can contain secrets, and units would still read it.
func Forget(root systemd.Root, name string) error {
	target := root.Path(filepath.Join(runDir, name))
	return errors.Join(os.RemoveAll(target), os.RemoveAll(target+reportSuffix))
}

// upperCaseName matches the variables that have no other spelling, unlike https_proxy.
var upperCaseName = regexp.MustCompile(`^(UNDERSTUDY_|AWS_|PROXY_FLAGS$)`)

// Usable is like [Parse], but also applies check. An exported value that fails is dropped, because it may have been in
// the file for a long time without any effect. systemd reads any other one itself.
func Usable(text string, check Check) []Entry {
	entries := Parse(text)
	for i, e := range entries {
		switch upper := strings.ToUpper(e.Name); {
		case e.Fault != nil:
			continue
		case upper != e.Name && upperCaseName.MatchString(upper):
			entries[i].Fault = fmt.Errorf("the name must be in upper case: %s", upper)
		default:
			entries[i].Fault = check.Entry(e)
		}
		if entries[i].Fault != nil && e.IsExported {
			entries[i].Name = ""
		}
	}

	if check.Together != nil {
		dropConflicts(entries, check.Together)
	}
	return entries
}

// dropConflicts drops the exported entries that would stop a unit which starts without any.
func dropConflicts(entries []Entry, together func(map[string]Entry) error) {
	checkFirst := func(count int) error { // with the exported ones among that many entries
		variables := map[string]Entry{}
		for i, e := range entries {
			if e.Fault == nil && (i < count || !e.IsExported) {
				variables[e.Name] = e
			}
		}
		return together(variables)
	}
	if checkFirst(0) != nil {
		return
	}

	// Some settings are valid only in pairs, so the whole rest is tried before each entry.
	for i := 0; i < len(entries) && checkFirst(len(entries)) != nil; i++ {
		if err := checkFirst(i + 1); err != nil {
			entries[i].Name, entries[i].Fault = "", err
		}
	}
}

// makePublicDirs creates dir under [runDir] so that anyone can list it, whatever the unit's umask is.
func makePublicDirs(root systemd.Root, dir string) error {
	err := os.MkdirAll(root.Path(dir), 0o700)
	for ; err == nil && strings.HasPrefix(dir, runDir); dir = filepath.Dir(dir) {
		err = os.Chmod(root.Path(dir), 0o755) //nolint:gosec // the daemons look for reports in it
	}
	return err
}

const reportSuffix = ".report"

// FirstReport returns a report of this machine that has lines, or nil. It skips files that have been deleted since.
func FirstReport(root systemd.Root) (first *Report) {
	_ = filepath.WalkDir(root.Path(runDir), func(name string, _ fs.DirEntry, _ error) error {
		if !strings.HasSuffix(name, reportSuffix) {
			return nil
		}

		var report Report
		data, _ := os.ReadFile(name) //nolint:gosec // only root writes there
		if json.Unmarshal(data, &report) == nil && len(report.Lines) > 0 {
			if _, err := os.Stat(root.Path(report.File)); !errors.Is(err, fs.ErrNotExist) {
				first = &report
				return filepath.SkipAll
			}
		}
		return nil
	})
	return first
}
