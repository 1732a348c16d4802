package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const defaultFreezeDuration = 5 * time.Second

// freezeCommand implements node freeze.
type freezeCommand struct {
	name     string // of a node or a monitor
	duration time.Duration
}

func (c *freezeCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "freeze NAME",
		Short:   "Suspend a node or monitor, to test failover",
		MinArgs: 1,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *freezeCommand) flags(f *pflag.FlagSet) {
	f.DurationVar(&c.duration, "for", defaultFreezeDuration, "resume it after this `TIME`")
}

func (c *freezeCommand) check(line framework.CommandLine) error {
	c.name = line.Operand()

	if c.name == "" || c.duration <= 0 {
		return errors.New("a name and a positive --for are required")
	}
	return nil
}

// Run suspends a node or monitor process for the duration given by --for.
func (c *freezeCommand) Run(ctx context.Context, s framework.Session) error {
	req := wire.Freeze{Duration: protocol.Duration(c.duration)}
	path := framework.ItemPath(framework.PathNodes, c.name) + "/freeze"
	return framework.SendRequest(ctx, s, http.MethodPost, path, req, func(f wire.Freeze) string {
		return fmt.Sprintf("%s is frozen for %s", f.Node, time.Duration(f.Duration))
	})
}
