package cli

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// monitorAddCommand implements monitor add.
type monitorAddCommand struct {
	name    string
	address string
}

func (c *monitorAddCommand) spec() spec {
	return spec{
		use:   "add NAME ADDRESS",
		short: "Add a monitor at host:port, or a witness at a URL",
		long: `

Start the monitor first, with --peers listing all monitors and itself. Every
monitor must respond, so remove dead ones first. A witness requires exactly two
monitors, both with --bucket-key-file. The default timeout is 15s.`,
		example: `
  understudy monitor add m2 10.0.0.4:8080
  understudy monitor add vote https://s3.example.org/votes/shop`,

		minArgs: 2,
		check:   c.check,
		timeout: membershipTimeout,
	}
}

func (c *monitorAddCommand) check(line commandLine) error {
	c.name, c.address = line.operands[0], line.operands[1]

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

func (c *monitorAddCommand) run(ctx context.Context, s session) error {
	req := wire.MonitorRequest{Name: c.name, Address: c.address}
	return sendRequest(ctx, s, http.MethodPost, wire.PathMonitors, req, describeMonitors)
}
