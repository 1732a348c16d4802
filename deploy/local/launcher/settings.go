package main

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
)

// settings holds the flag values.
type settings struct {
	nodes, monitors        int
	maps                   []string // in addition to the default map
	replicas               int      // 0 for one on every node
	dir, profile, topology string
	reads                  string
	respawn                time.Duration
	port                   int
	secure, quiet, bucket  bool
}

// parseSettings parses and validates the command line. For -help, it writes the usage to help and returns pflag.ErrHelp.
func parseSettings(args []string, help io.Writer) (settings, error) {
	var s settings
	fs := pflag.NewFlagSet("local", pflag.ContinueOnError)
	fs.SetOutput(help)
	fs.IntVar(&s.nodes, "nodes", 2, "number of nodes, `1 to 9`: app1, app2, …")
	fs.IntVar(&s.replicas, "replication-factor", 0, "number of replicas per map; the remaining nodes are spares (default: all)")
	fs.IntVar(&s.monitors, "monitors", 1, "number of monitors, `1 to 5`: m1, m2, …; failover requires a quorum")
	fs.BoolVar(&s.bucket, "bucket", false,
		"simulate two machines, each with a node and a monitor, and an object store as the tiebreaker")
	maps := fs.String("maps", "", "`names` of additional maps to create, for example orders,users")
	fs.StringVar(&s.topology, "topology", protocol.Star,
		"replication topology: `star`, from the primary to each standby, or chain, from one standby to the next")
	fs.StringVar(&s.reads, "reads", protocol.ReadsPrimary,
		"where monitors route reads: to the `primary`, or spread across all in-sync replicas")
	fs.StringVar(&s.dir, "dir", "",
		"persistent `directory` for data and logs (default: a temporary directory, removed on exit)")
	fs.DurationVar(&s.respawn, "respawn", 3*time.Second,
		"delay before restarting an exited node, or monitor if there are several; 0 disables restarts")
	fs.IntVar(&s.port, "port", 8080, "port of the first monitor; the other servers use the following ports, and the proxy the preceding one")
	fs.BoolVar(&s.secure, "secure", false, "encrypt all connections, using a secret stored in the directory")
	fs.BoolVar(&s.quiet, "quiet", false, "disable the three background clients, which continuously write leases and read a key")
	fs.StringVar(&s.profile, "profile", "", "profile `file` for the nodes (default: a sample person record)")
	if err := parseFlags(fs, args); err != nil {
		return s, err
	}
	if *maps != "" {
		s.maps = strings.Split(*maps, ",")
	}
	for _, name := range s.maps {
		if err := protocol.CheckName("map", name); err != nil {
			return s, usageError{fmt.Errorf("-maps: %w", err)}
		}
	}
	if s.bucket {
		if err := s.useBucket(fs); err != nil {
			return s, usageError{err}
		}
	}
	switch {
	case s.monitors < 1 || s.monitors > 5:
		return s, usageError{fmt.Errorf("-monitors %d is out of range: 1 to 5", s.monitors)}
	case s.nodes < 1 || s.nodes > 9:
		return s, usageError{fmt.Errorf("-nodes %d is out of range: 1 to 9", s.nodes)}
	case s.replicas < 0 || s.replicas > s.nodes:
		return s, usageError{fmt.Errorf("-replication-factor %d is out of range: 1 to -nodes (%d)", s.replicas, s.nodes)}
	case s.topology != protocol.Star && s.topology != protocol.Chain:
		return s, usageError{fmt.Errorf("invalid -topology %q: must be %s or %s", s.topology, protocol.Star, protocol.Chain)}
	case s.reads != protocol.ReadsPrimary && s.reads != protocol.ReadsSpread:
		return s, usageError{fmt.Errorf("invalid -reads %q: must be %s or %s",
			s.reads, protocol.ReadsPrimary, protocol.ReadsSpread)}
	case s.port < 1 || s.port > 65000:
		return s, usageError{fmt.Errorf("-port %d is out of range: 1 to 65000", s.port)}
	case s.respawn < 0:
		return s, usageError{fmt.Errorf("-respawn %s is negative: specify a duration such as 3s, or 0 for never", s.respawn)}
	}
	return s, nil
}

// useBucket sets the monitor count for -bucket and rejects conflicting flags in fs.
func (s *settings) useBucket(fs *pflag.FlagSet) error {
	isSet := false
	fs.Visit(func(f *pflag.Flag) { isSet = isSet || f.Name == "monitors" })
	switch {
	case isSet && s.monitors != 2:
		return fmt.Errorf("-bucket requires exactly two monitors: omit -monitors %d", s.monitors)
	case s.nodes != 2:
		return fmt.Errorf("-bucket simulates two machines with one node each: omit -nodes %d", s.nodes)
	case s.replicas == 1:
		return errors.New("-bucket simulates two machines with one replica each: omit -replication-factor 1")
	case s.secure:
		return errors.New("the object store of -bucket does not support HTTPS, so the monitors must allow plaintext: omit -secure")
	}
	s.monitors = 2
	return nil
}

// usageError reports an invalid command line.
type usageError struct{ error }

// parseFlags parses args. It returns a usageError, or pflag.ErrHelp after it has printed the help.
func parseFlags(fs *pflag.FlagSet, args []string) error {
	err := flags.Parse(fs, args)
	if err != nil && !errors.Is(err, pflag.ErrHelp) {
		return usageError{err}
	}
	return err
}
