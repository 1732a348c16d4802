package main

import (
	"slices"
	"strings"
)

// wantsMemory reports whether the arguments have the flag -memory. Another program then runs in place of
// the launcher, and nothing else is compiled. It is not linked into this one: that would delay the first
// line of every first start by a minute, and go run needs 0.5 s for its packages in any case.
func wantsMemory(args []string) bool {
	return slices.ContainsFunc(args, func(arg string) bool {
		name, _, _ := strings.Cut(arg, "=")
		return name == "-memory" || name == "--memory"
	})
}
