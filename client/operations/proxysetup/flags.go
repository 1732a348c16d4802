package proxysetup

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/kballard/go-shellquote"

	"understudy.example/client/operations/host"
)

// withProxyFlags returns env with the given flags added to PROXY_FLAGS, in place of their earlier values.
func withProxyFlags(env host.EnvFile, flags map[string]string) host.EnvFile {
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		old, others := cutFlag(strings.Fields(env.Get(keyProxyFlags)), name)
		if old == flags[name] {
			continue
		}

		if flags[name] != "" {
			others = append(others, "--"+name+"="+flags[name])
		}
		env = env.With(keyProxyFlags, strings.Join(others, " "))
	}
	return env
}

// splitArgs splits PROXY_FLAGS into arguments. systemd has unescaped the file's quotes by the time it does that.
func splitArgs(text string) ([]string, error) {
	return shellquote.Split(strings.ReplaceAll(text, `\"`, `"`))
}

// cutFlag returns a flag's value, or "" if it is absent, and the remaining words. The proxy takes no operands, so any word
// without a dash is the value of the preceding flag.
func cutFlag(words []string, name string) (value string, others []string) {
	isMatch := false
	for _, word := range words {
		candidate := word
		if strings.HasPrefix(word, "-") {
			flag, inline, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
			isMatch = flag == name
			candidate = cmp.Or(inline, "true")
		}

		if isMatch {
			value = strings.Trim(candidate, `"'`)
		} else {
			others = append(others, word)
		}
	}
	return value, others
}
