// Package flags parses a command line and its environment variables into a [flag.FlagSet]. [Parse] replaces the
// errors of package flag by ones that say how to correct the mistake.
package flags

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"iter"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/peterbourgon/ff/v3"

	"understudy.example/pkg/sys/version"
)

// notDefined begins the flag package's error for an unknown flag.
const notDefined = "flag provided but not defined: -"

// maxSuggestions is how many flags are suggested at most for an unknown one.
const maxSuggestions = 3

// Parse parses args into fs. With an envPrefix, a flag that is not on the command line is read
// from the environment: UNDERSTUDY_HEARTBEAT_EXPIRY sets -heartbeat-expiry if the prefix is
// UNDERSTUDY.
//
// Unknown flags, invalid values and additional arguments are errors. -h and -help print the
// usage to fs's output, and -version prints the version to stdout. They return [flag.ErrHelp].
func Parse(fs *flag.FlagSet, args []string, envPrefix string) error {
	err := parseQuietly(fs, args, envPrefix)
	switch {
	case errors.Is(err, flag.ErrHelp):
		printUsage(fs)
		return flag.ErrHelp
	case err != nil && strings.HasSuffix(err.Error(), notDefined+"version"):
		// -version is not defined as a flag, because an environment variable could then set it.
		fmt.Fprintln(os.Stdout, version.Text())
		return flag.ErrHelp
	case err != nil:
		return explain(fs, err)
	case fs.NArg() > 0:
		return unexpectedArgument(fs, fs.Arg(0))
	}
	return nil
}

// parseQuietly parses without the flag package's own output: it would print the whole usage
// after a mistake.
func parseQuietly(fs *flag.FlagSet, args []string, envPrefix string) error {
	output, usage := fs.Output(), fs.Usage
	defer func() {
		fs.SetOutput(output)
		fs.Usage = usage
	}()
	fs.Init(fs.Name(), flag.ContinueOnError)
	fs.SetOutput(io.Discard)
	fs.Usage = func() {}
	if envPrefix == "" {
		return fs.Parse(args)
	}
	return ff.Parse(fs, args, ff.WithEnvVarPrefix(envPrefix))
}

// WhyIgnored returns why [Parse] makes no use of an environment variable, or "" if it does. It also returns "" for a
// variable that is empty, or does not have the prefix.
func WhyIgnored(fs *flag.FlagSet, args []string, envPrefix, variable, value string) string {
	rest, hasPrefix := strings.CutPrefix(variable, envPrefix+"_")
	if !hasPrefix || value == "" {
		return ""
	}
	variableOf := func(name string) string { return envPrefix + "_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_")) }
	name := normalize(rest)
	if fs.Lookup(name) == nil || variableOf(name) != variable {
		advice := "-help lists all flags"
		if similar := similarFlags(fs, name); len(similar) > 0 {
			advice = "did you mean " + variableOf(similar[0]) + "?"
		}
		return fs.Name() + " has no such setting: " + advice
	}
	if given, ok := commandLineValues(fs, args)[name]; ok && given != value {
		return "the command line has another value for -" + name + ", and that counts"
	}
	return ""
}

// commandLineValues returns the flags of fs that args sets, with their texts. It parses args again, because fs does
// not record whether a value is from the command line or from the environment.
func commandLineValues(fs *flag.FlagSet, args []string) map[string]string {
	values := map[string]string{}
	recorder := flag.NewFlagSet(fs.Name(), flag.ContinueOnError)
	recorder.SetOutput(io.Discard)
	for f := range allFlags(fs) {
		define := recorder.Func
		if b, ok := f.Value.(interface{ IsBoolFlag() bool }); ok && b.IsBoolFlag() {
			define = recorder.BoolFunc
		}
		define(f.Name, "", func(text string) error {
			values[f.Name] = text
			return nil
		})
	}
	_ = recorder.Parse(args) // Parse has reported any error.
	return values
}

// printUsage prints what package flag would print for -help.
func printUsage(fs *flag.FlagSet) {
	if fs.Usage != nil {
		fs.Usage()
		return
	}
	fmt.Fprintf(fs.Output(), "Usage of %s:\n", fs.Name())
	fs.PrintDefaults()
}

// unexpectedArgument returns the error for an argument that is not a flag, with a guess at what was meant.
func unexpectedArgument(fs *flag.FlagSet, arg string) error {
	if arg == "true" || arg == "false" {
		return fmt.Errorf("unexpected argument %q: to turn a switch off, write -name=false", arg)
	}
	if name, _, _ := strings.Cut(arg, "="); fs.Lookup(name) != nil {
		return fmt.Errorf("unexpected argument %q: did you mean -%s?", arg, arg)
	}
	return fmt.Errorf("unexpected argument %q: write every setting as -name value", arg)
}

// explain rewrites an error of package flag or ff so that it says what would be right. It has to match the text,
// because these errors have no types. An unknown error is returned unchanged.
func explain(fs *flag.FlagSet, err error) error {
	text := err.Error()
	if _, name, ok := strings.Cut(text, notDefined); ok {
		return fmt.Errorf("unknown flag -%s: %s", name, suggestion(fs, name))
	}
	if _, name, ok := strings.Cut(text, "flag needs an argument: -"); ok {
		return fmt.Errorf("-%s needs a value: %s", name, expectedValue(fs.Lookup(name)))
	}
	for f := range allFlags(fs) {
		if strings.Contains(text, " flag -"+f.Name+": ") || strings.Contains(text, " for -"+f.Name+": ") {
			return fmt.Errorf("the value of -%s is not valid: it takes %s (%w)", f.Name, expectedValue(f), err)
		}
		if strings.Contains(text, fmt.Sprintf("error setting flag %q from", f.Name)) {
			return fmt.Errorf("the environment's value for -%s is not valid: it takes %s (%w)", f.Name, expectedValue(f), err)
		}
	}
	return err
}

// allFlags yields the flags of fs, sorted by name.
func allFlags(fs *flag.FlagSet) iter.Seq[*flag.Flag] {
	var known []*flag.Flag
	fs.VisitAll(func(f *flag.Flag) { known = append(known, f) })
	return slices.Values(known)
}

// expectedValue describes the values that f accepts, such as "a whole number". f may be nil.
func expectedValue(f *flag.Flag) string {
	if f == nil {
		return "a value"
	}
	getter, ok := f.Value.(flag.Getter)
	if !ok {
		return placeholder(f)
	}
	switch getter.Get().(type) {
	case time.Duration:
		return "a duration such as 300ms or 10s"
	case int, int64:
		return "a whole number"
	case uint, uint64:
		return "a whole number from 0"
	case float64:
		return "a number"
	case bool:
		return "true or false"
	}
	return placeholder(f)
}

// placeholder returns the part of f's usage that is in backquotes, or "a value" if there is none.
func placeholder(f *flag.Flag) string {
	if name, _ := flag.UnquoteUsage(f); name != "value" && name != "string" {
		return name
	}
	return "a value"
}

// suggestion returns the advice for an unknown flag: the similar flags, if there are any, and -help.
func suggestion(fs *flag.FlagSet, name string) string {
	similar := similarFlags(fs, name)
	if len(similar) == 0 {
		return "-help lists all flags"
	}
	return "did you mean -" + strings.Join(similar, " or -") + "? (-help lists all)"
}

// similarFlags returns the flags that name may be a misspelling or a part of, the most similar first. Of flags that
// differ only in spelling, it returns one.
func similarFlags(fs *flag.FlagSet, name string) []string {
	type candidate struct {
		name     string
		distance int
	}
	var found []candidate
	for f := range allFlags(fs) {
		d := distance(normalize(name), normalize(f.Name))
		isPart := len(name) >= 3 && strings.Contains(normalize(f.Name), normalize(name))
		if d <= max(1, len(name)/3) || isPart {
			found = append(found, candidate{f.Name, d})
		}
	}
	slices.SortStableFunc(found, func(a, b candidate) int { return cmp.Compare(a.distance, b.distance) })
	var names []string
	for _, c := range found {
		duplicate := slices.ContainsFunc(names, func(n string) bool { return normalize(n) == normalize(c.name) })
		if !duplicate && len(names) < maxSuggestions {
			names = append(names, c.name)
		}
	}
	return names
}

// normalize removes differences in case and between '-' and '_'.
func normalize(name string) string {
	return strings.ReplaceAll(strings.ToLower(name), "_", "-")
}

// distance is the Levenshtein distance of a and b in bytes.
func distance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			change := diagonal
			if a[i] != b[j] {
				change++
			}
			diagonal = row[j+1]
			row[j+1] = min(change, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}
