package monitor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// addCommand implements monitor add.
type addCommand struct {
	name    string
	address string
}

func (c *addCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "add NAME ADDRESS",
		Short: "Add a monitor at host:port, or a tiebreaker bucket at a URL",
		Long: `

Start the monitor first, with --peers listing all monitors and itself. Every
monitor must respond, so remove dead ones first. A bucket requires exactly two
monitors, both with --bucket-key-file. The default timeout is 15s.`,
		Example: `
  understudy monitor add m2 10.0.0.4:8080
  understudy monitor add vote https://s3.example.org/understudy/shop`,

		MinArgs: 2,
		Check:   c.check,
		Timeout: membershipTimeout,
	}
}

func (c *addCommand) check(line framework.CommandLine) error {
	c.name, c.address = line.Operands[0], line.Operands[1]

	switch {
	case c.name == "" || wire.IsWitnessAddress(c.name): // do not echo the URL, which may contain an access key
		return errors.New("expected a name followed by an address")
	case wire.IsWitnessAddress(c.address):
		return wire.CheckBucketURL(c.address)
	}

	if host, port, err := net.SplitHostPort(c.address); err != nil || host == "" || port == "" {
		return fmt.Errorf("%q is neither host:port nor https://HOST/BUCKET/PREFIX", c.address)
	}
	return nil
}

func (c *addCommand) Run(ctx context.Context, s framework.Session) error {
	req := wire.MonitorRequest{Name: c.name, Address: c.address}
	return framework.SendRequest(ctx, s, http.MethodPost, wire.PathMonitors, req, describeMonitors)
}
