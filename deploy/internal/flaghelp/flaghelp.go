// Package flaghelp extracts the flags from a daemon's --help output, to generate settings files and documentation.
package flaghelp

import "regexp"

// Flag describes one flag.
type Flag struct {
	Name        string // without dashes
	Placeholder string // the name of the value; empty for a boolean flag
	Usage       string // on one line, without the default
	Default     string // empty if it is the zero value
}

// These patterns match pflag's layout, which indents a flag by six spaces and the rest of a wrapped usage by more.
var (
	lineBreak = regexp.MustCompile(`\n {7,}`)
	flagLine  = regexp.MustCompile(`(?m)^ {6}--(\S+)(?: (\S+))? {2,}(.*?)(?: \(default "?([^)"]+)"?\))?$`)
)

// Parse returns the flags in help, in order.
func Parse(help string) []Flag {
	var all []Flag
	for _, m := range flagLine.FindAllStringSubmatch(lineBreak.ReplaceAllString(help, " "), -1) {
		all = append(all, Flag{Name: m[1], Placeholder: m[2], Usage: m[3], Default: m[4]})
	}
	return all
}
