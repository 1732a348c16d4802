// Command monitor runs a monitor of Understudy. It watches the nodes, promotes a standby when
// the primary of a map fails, and forwards client requests to the primaries.
package main

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"time"

	"understudy.example/monitor/server"
	"understudy.example/pkg/daemon"
)

func main() {
	daemon.SetTimerSlack(time.Millisecond) // a monitor rarely waits for its disk
	os.Exit(daemon.Main(os.Args[1:], os.Stderr, "monitor", options, server.Run))
}

// options parses the command line and the environment.
func options(args []string, stderr *daemon.Output) (server.Options, error) {
	o := server.DefaultOptions()
	s := &o.Settings
	fs := flag.NewFlagSet("monitor", flag.ContinueOnError)
	fs.Func("peers", "all monitors that create the registry together, including this one, as `NAME=host:port,…` (default: this one alone)", func(text string) (err error) {
		o.Peers, err = server.ParsePeers(text)
		return err
	})
	fs.StringVar(&o.Hook.Command, "hook-command", "", "shell `command` to run when the primary changes, and when no spare can replace a missing member")
	fs.StringVar(&o.Hook.URL, "webhook", "", "`URL` to call for the same events")
	secret := fs.String("webhook-secret-file", "", "`file` with the secret that signs the webhook's requests")
	means := map[string]string{}
	for _, known := range s.List() {
		means[known.Name] = "new clusters: " + known.Meaning
	}
	fs.DurationVar((*time.Duration)(&s.HeartbeatInterval), "heartbeat-interval", time.Duration(s.HeartbeatInterval), means["heartbeat-interval"])
	fs.DurationVar((*time.Duration)(&s.HeartbeatExpiry), "heartbeat-expiry", time.Duration(s.HeartbeatExpiry), means["heartbeat-expiry"])
	fs.IntVar(&s.Retries, "retries", s.Retries, means["retries"])
	fs.DurationVar((*time.Duration)(&s.RetryInterval), "retry-interval", time.Duration(s.RetryInterval), means["retry-interval"])
	fs.IntVar(&s.WantCopies, "want-copies", s.WantCopies, means["want-copies"])
	fs.IntVar(&s.MinCopies, "min-copies", s.MinCopies, means["min-copies"])
	fs.StringVar(&s.Topology, "topology", s.Topology, means["topology"])
	fs.DurationVar((*time.Duration)(&s.ReplaceAfter), "replace-after", time.Duration(s.ReplaceAfter), means["replace-after"])
	fs.StringVar(&s.Reads, "reads", s.Reads, means["reads"])
	fs.DurationVar((*time.Duration)(&s.Hold), "hold", time.Duration(s.Hold), means["hold"])
	if err := o.Parse(fs, "monitor", args, stderr); err != nil {
		return o, err
	}
	fs.Visit(func(f *flag.Flag) { o.Given = append(o.Given, f.Name) })
	if *secret != "" {
		text, err := os.ReadFile(*secret)
		if err != nil {
			return o, fmt.Errorf("read the webhook's secret: %w", err)
		}
		o.Hook.Secret = bytes.TrimSpace(text)
	}
	return o, nil
}
