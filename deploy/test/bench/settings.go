package main

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/sys/flags"
)

// maxClients limits the number of benchmark clients.
const maxClients = 10_000

// common holds the flags shared by all subcommands.
type common struct {
	nodes  int
	format string
	secure bool
}

// secureFlag defines -secure for the subcommands that support encryption.
func (c *common) secureFlag(fs *pflag.FlagSet) {
	fs.BoolVar(&c.secure, "secure", false, "encrypt all connections of the cluster to start, but not those of Redis or etcd")
}

func newFlags(name string, help io.Writer, c *common) *pflag.FlagSet {
	fs := pflag.NewFlagSet("bench "+name, pflag.ContinueOnError)
	fs.SetOutput(help)
	fs.IntVar(&c.nodes, "nodes", 2, "nodes of the cluster to start, `1 to 9`")
	fs.StringVar(&c.format, "o", "table", "output format: `table or json`")
	return fs
}

// parse parses the flags and validates the common ones.
func (c *common) parse(fs *pflag.FlagSet, args []string) error {
	if err := flags.Parse(fs, args); err != nil {
		if errors.Is(err, pflag.ErrHelp) {
			return err
		}
		return fmt.Errorf("%w: %w", errUsage, err)
	}
	switch {
	case c.format != "table" && c.format != "json":
		return fmt.Errorf("%w: -o %q is invalid: must be table or json", errUsage, c.format)
	case c.nodes < 1 || c.nodes > 9:
		return fmt.Errorf("%w: -nodes %d is out of range: 1 to 9", errUsage, c.nodes)
	}
	return nil
}

// parseChoices parses a comma-separated list whose items must be in known.
func parseChoices(name, list string, known ...string) ([]string, error) {
	chosen := strings.Split(list, ",")
	for _, w := range chosen {
		if !slices.Contains(known, w) {
			return nil, fmt.Errorf("%w: -%s: %q is not one of: %s", errUsage, name, w, strings.Join(known, ", "))
		}
	}
	return chosen, nil
}

// parseInts parses a comma-separated list of integers from 1 to maxValue.
func parseInts(name, list string, maxValue int) ([]int, error) {
	var all []int
	for s := range strings.SplitSeq(list, ",") {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 || n > maxValue {
			return nil, fmt.Errorf("%w: -%s: %q is not a whole number from 1 to %d", errUsage, name, s, maxValue)
		}
		all = append(all, n)
	}
	return all, nil
}
