package main

import (
	"slices"
	"strings"
)

// wantsMemory reports whether the arguments have the flag -memory. Another program then runs in place of
// the launcher, and neither monitor nor node is compiled.
func wantsMemory(args []string) bool {
	return slices.ContainsFunc(args, func(arg string) bool {
		name, _, _ := strings.Cut(arg, "=")
		return name == "-memory" || name == "--memory"
	})
}
