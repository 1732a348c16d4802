package config

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/transport/wire"
)

// setCommand implements config set.
type setCommand struct {
	changes map[string]any // by JSON name
	force   bool
}

func (c *setCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "set NAME=VALUE...",
		Short: "Change settings atomically",
		Long: `

paused=true suspends automatic failover, and paused=false resumes it.`,
		Example: `
  understudy config set replication-factor=3 min-replicas=2
  understudy config set paused=true`,

		MinArgs: 1,
		MaxArgs: framework.UnlimitedArgs,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *setCommand) flags(f *pflag.FlagSet) {
	framework.MinReplicasFlag(f, &c.force)
}

func (c *setCommand) check(line framework.CommandLine) (err error) {
	c.changes, err = parseSettings(line.Operands)
	return err
}

// Run applies the changes atomically.
func (c *setCommand) Run(ctx context.Context, s framework.Session) error {
	path := wire.PathConfig + framework.ForceQuery(c.force)
	return framework.SendRequest(ctx, s, http.MethodPatch, path, c.changes, func(current wire.ConfigResponse) string {
		var changed []string
		for _, setting := range current.List() {
			if _, ok := c.changes[jsonName(setting.Name)]; ok {
				changed = append(changed, setting.Name+"="+setting.Value)
			}
		}

		text := "updated settings: " + strings.Join(changed, " ")
		if current.Paused {
			text += "; automatic failover is paused"
		}
		if current.Warning != "" {
			text += "; " + current.Warning
		}
		return text
	})
}

// parseSettings parses NAME=VALUE pairs into the settings' JSON names and types.
func parseSettings(pairs []string) (map[string]any, error) {
	changes := map[string]any{}
	for _, pair := range pairs {
		name, value, ok := strings.Cut(strings.TrimSpace(pair), "=")
		if !ok || value == "" {
			return nil, fmt.Errorf("%q is not of the form NAME=VALUE, for example replication-factor=3", pair)
		}

		all := protocol.DefaultSettings().List()
		i := slices.IndexFunc(all, func(s protocol.Setting) bool { return jsonName(s.Name) == jsonName(name) })
		if i < 0 {
			return nil, unknownSetting(name, all)
		}
		if _, dup := changes[jsonName(name)]; dup {
			return nil, fmt.Errorf("%s is specified more than once", name)
		}

		typed, err := parseSettingValue(all[i].Value, value)
		if err != nil {
			return nil, fmt.Errorf("invalid value for %s: %w", name, err)
		}
		changes[jsonName(name)] = typed
	}
	return changes, nil
}

func unknownSetting(name string, all []protocol.Setting) error {
	var names []string
	for _, s := range all {
		names = append(names, s.Name)
	}

	if similar := flags.Closest(name, names...); similar != "" {
		return fmt.Errorf("unknown setting %q; did you mean %q?", name, similar)
	}
	return fmt.Errorf("unknown setting %q: see understudy config list", name)
}

// parseSettingValue converts value to the type of example, the setting's default: an integer, a boolean or a string.
func parseSettingValue(example, value string) (any, error) {
	if _, err := strconv.Atoi(example); err == nil {
		n, err := strconv.Atoi(value)
		if err != nil {
			return nil, fmt.Errorf("%q is not an integer", value)
		}
		return n, nil
	}
	if _, err := strconv.ParseBool(example); err == nil {
		if value != "true" && value != "false" {
			return nil, fmt.Errorf("expected true or false, got %q", value)
		}
		return value == "true", nil
	}
	return value, nil // the monitor validates strings such as durations
}

// jsonName returns a setting's JSON field name.
func jsonName(name string) string { return strings.ReplaceAll(name, "-", "_") }
