package cli

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const defaultFreezeDuration = 5 * time.Second

// nodeFreezeCommand implements node freeze.
type nodeFreezeCommand struct {
	name     string // of a node or a monitor
	duration time.Duration
}

func (c *nodeFreezeCommand) spec() spec {
	return spec{
		use:     "freeze NAME",
		short:   "Suspend a node or monitor, to test failover",
		minArgs: 1,
		flags:   c.flags,
		check:   c.check,
	}
}

func (c *nodeFreezeCommand) flags(f *pflag.FlagSet) {
	f.DurationVar(&c.duration, "for", defaultFreezeDuration, "resume it after this `TIME`")
}

func (c *nodeFreezeCommand) check(line commandLine) error {
	c.name = line.operand()

	if c.name == "" || c.duration <= 0 {
		return errors.New("a name and a positive --for are required")
	}
	return nil
}

// run suspends a node or monitor process for the duration given by --for.
func (c *nodeFreezeCommand) run(ctx context.Context, s session) error {
	req := wire.Freeze{Duration: protocol.Duration(c.duration)}
	path := itemPath(pathNodes, c.name) + "/freeze"
	return sendRequest(ctx, s, http.MethodPost, path, req, func(f wire.Freeze) string {
		return fmt.Sprintf("%s is frozen for %s", f.Node, time.Duration(f.Duration))
	})
}
