package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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

// Heartbeat asks the named node for its word on itself.
func (c *Cluster) Heartbeat(ctx context.Context, name string) (hb wire.Heartbeat, err error) {
	err = c.get(ctx, c.Node(name)+wire.PathProbe, &hb)
	return hb, err
}

// Items reads all keys of the named node's own copy, as it is.
func (c *Cluster) Items(ctx context.Context, name string) (all []wire.Item, err error) {
	client := &http.Client{Transport: c.http.Transport, Timeout: time.Minute} // a page may have many megabytes
	stale := map[string]string{wire.HeaderConsistency: wire.Stale}
	for after := ""; ; {
		var page wire.Page
		query := url.Values{"limit": {"1000"}, "after": {after}}
		if err := getWith(ctx, client, c.Node(name)+"/v1/kv?"+query.Encode(), stale, &page); err != nil {
			return nil, err
		}
		all = append(all, page.Items...)
		if after = page.Next; after == "" {
			return all, nil
		}
	}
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

// get reads JSON.
func (c *Cluster) get(ctx context.Context, address string, into any) error {
	return getWith(ctx, c.http, address, nil, into)
}

func getWith(ctx context.Context, client *http.Client, address string, header map[string]string, into any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return err
	}
	for k, v := range header {
		req.Header.Set(k, v)
	}
	res, err := client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s answered %s", address, res.Status)
	}
	if err := json.NewDecoder(res.Body).Decode(into); err != nil {
		return fmt.Errorf("read the answer of %s: %w", address, err)
	}
	return nil
}
