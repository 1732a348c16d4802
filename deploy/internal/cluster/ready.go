package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const readyPoll = 20 * time.Millisecond

// WaitReady waits until a primary serves and as many copies as are wanted are
// in sync. When ctx ends first, or a process ended that will not be started
// again, the error says what is missing. With [Options.Moved] it orders what an
// operator would: that copies in sync count at the addresses of this start.
func (c *Cluster) WaitReady(ctx context.Context) error {
	for {
		view, err := c.View(ctx)
		lack := missing(view, c.opts.WantCopies)
		if err != nil {
			lack = "the monitor does not answer: " + err.Error()
		}
		if lack == "" {
			return nil
		}
		if dead := c.dead(); dead != "" {
			return errors.New(dead)
		}
		if c.opts.Moved {
			c.orderMoves(ctx)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cluster is not ready: %s (the logs are in %s)", lack, c.opts.Dir)
		case <-time.After(readyPoll):
		}
	}
}

// orderMoves is refused for a node that has not moved, and once a primary serves.
func (c *Cluster) orderMoves(ctx context.Context) {
	for _, node := range c.Nodes() {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Monitor()+"/v1/nodes/"+node+"/moved", nil)
		if err != nil {
			return
		}
		if res, err := c.http.Do(req); err == nil {
			_ = res.Body.Close()
		}
	}
}

// View asks the monitors for the state of the cluster, until one answers that knows
// of a leader; where none does, it is what one of them said.
func (c *Cluster) View(ctx context.Context) (view wire.Cluster, err error) {
	answered := false
	for _, monitor := range c.Monitors() {
		var said wire.Cluster
		if failed := c.get(ctx, monitor+"/v1/cluster", &said); failed != nil {
			err = failed
			continue
		}
		answered = true
		if view = said; view.Leader != "" {
			break
		}
	}
	if answered {
		err = nil
	}
	return view, err
}

// Hour returns the requests that the page shows; nil if no monitor answers.
func (c *Cluster) Hour(ctx context.Context) *tally.Summary {
	for _, monitor := range c.Monitors() {
		var view page.View
		if c.get(ctx, monitor+page.PathView, &view) == nil {
			return view.Hour
		}
	}
	return nil
}

// missing says what a cluster lacks to be ready, or "".
func missing(view wire.Cluster, copies int) string {
	switch {
	case view.Leader == "":
		return "no monitor leads yet" // and what they show may be an older state
	case len(view.Maps) == 0:
		return "no node has joined yet"
	}
	for _, m := range view.Maps {
		switch {
		case m.Primary == "":
			return fmt.Sprintf("map %s has no primary: %s", m.Name, m.Failover.Reason)
		case !m.Serving:
			return fmt.Sprintf("%s is the primary of map %s, but does not serve yet", m.Primary, m.Name)
		case len(m.InSync) < copies:
			return fmt.Sprintf("%d copies of map %s are wanted, and in sync are %s", copies, m.Name, strings.Join(m.InSync, ", "))
		}
	}
	return ""
}

// dead names a process that has ended for good, or "".
func (c *Cluster) dead() string {
	for _, p := range c.processes {
		if end := p.ended(); end != "" && !c.comesBack(p) {
			return fmt.Sprintf("%s has ended (%s); its log is %s", p.name, end, p.log)
		}
	}
	return ""
}

// CreateMap creates a map, unless it is there already. It tries again as long as a monitor
// asks for it.
func (c *Cluster) CreateMap(ctx context.Context, name string) error {
	for {
		err := c.createMap(ctx, name)
		switch code := problem.CodeOf(err); {
		case err == nil:
			return nil
		case !code.Meaning().Retryable:
			if c.get(ctx, c.Monitor()+wire.PathMaps+"/"+name, new(wire.MapView)) == nil {
				return nil
			}
			return fmt.Errorf("create map %s: %w", name, err)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("create map %s: %w", name, err)
		case <-time.After(readyPoll):
		}
	}
}

func (c *Cluster) createMap(ctx context.Context, name string) error {
	body, err := json.Marshal(wire.MapOrder{Name: name})
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Monitor()+wire.PathMaps, bytes.NewReader(body))
	if err != nil {
		return err
	}
	res, err := (&http.Client{Transport: c.http.Transport}).Do(req) // it waits until the map can be used
	if err != nil {
		return err
	}
	defer res.Body.Close()
	answer, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode == http.StatusOK {
		return err
	}
	return web.ParseError(res.StatusCode, res.Header, answer)
}
