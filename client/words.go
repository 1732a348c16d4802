package main

import (
	"flag"
	"regexp"
	"slices"
	"strings"
)

var prefixFlag = regexp.MustCompile(`^--?prefix(=|$)`)

// asFlags returns the command line as package flag needs it. The first word that is neither a flag nor
// its value gets a dash, unless an action came before: "status" becomes "-status". And -delete gets an
// empty value if -prefix stands for its key.
func asFlags(fs *flag.FlagSet, args []string) []string {
	args = slices.Clone(args)
	acts, prefixed := false, slices.ContainsFunc(args, prefixFlag.MatchString)
	for i := 0; i < len(args) && args[i] != "--"; i++ {
		name, _, valued := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		f := fs.Lookup(name)
		isCommand := commandNamed(name) != nil
		if !strings.HasPrefix(args[i], "-") {
			// An unknown word gets its dash, too: the error then names the nearest flags.
			if acts || name == "" || (f != nil && !isCommand) {
				break
			}
			args[i] = "-" + args[i]
		}
		acts = acts || isCommand
		switch {
		case f == nil || valued || isSwitch(f):
		case name == "delete" && prefixed && (i+1 == len(args) || strings.HasPrefix(args[i+1], "-")):
			args[i] += "="
		default:
			i++ // its value
		}
	}
	return args
}

func isSwitch(f *flag.Flag) bool {
	s, ok := f.Value.(interface{ IsBoolFlag() bool })
	return ok && s.IsBoolFlag()
}
