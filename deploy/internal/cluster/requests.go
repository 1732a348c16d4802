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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Status returns the cluster status from the first monitor that has a leader, or the last response if none does. It
// fails only if no monitor responds.
func (c *Cluster) Status(ctx context.Context) (status wire.Cluster, err error) {
	responded := false
	for _, monitor := range c.MonitorURLs() {
		var response wire.Cluster
		if getErr := c.get(ctx, monitor+"/v1/status", &response); getErr != nil {
			err = getErr
			continue
		}
		responded = true
		status = response
		if status.Leader != "" {
			break
		}
	}
	if responded {
		err = nil
	}
	return status, err
}

// UIStatus returns the status shown in the web UI, or the zero value if no monitor responds.
func (c *Cluster) UIStatus(ctx context.Context) webui.View {
	for _, monitor := range c.MonitorURLs() {
		var view webui.View
		if c.get(ctx, monitor+webui.PathView, &view) == nil {
			return view
		}
	}
	return webui.View{}
}

// Heartbeat probes the named node and returns its reported state.
func (c *Cluster) Heartbeat(ctx context.Context, name string) (hb wire.Heartbeat, err error) {
	err = c.get(ctx, c.URL(name)+wire.PathProbe, &hb)
	return hb, err
}

// Items reads all keys of the default map from the named node's local replica, which may be stale.
func (c *Cluster) Items(ctx context.Context, name string) (all []wire.Item, err error) {
	client := &http.Client{Transport: c.http.Transport, Timeout: time.Minute} // a page can be many megabytes
	stale := map[string]string{wire.HeaderConsistency: wire.Stale}
	for after := ""; ; {
		var page wire.Page
		query := url.Values{"limit": {"1000"}, "after": {after}}
		if err := getWith(ctx, client, c.URL(name)+"/v1/kv?"+query.Encode(), stale, &page); err != nil {
			return nil, err
		}
		all = append(all, page.Items...)
		after = page.Next
		if after == "" {
			return all, nil
		}
	}
}

// CreateMap creates a map if it does not exist and waits until it is usable. Retryable errors are retried until ctx is
// done.
func (c *Cluster) CreateMap(ctx context.Context, name string) error {
	for {
		err := c.createMap(ctx, name)
		switch code := problem.CodeOf(err); {
		case err == nil:
			return nil
		case !code.Meaning().Retryable:
			if c.get(ctx, c.MonitorURL()+wire.PathMaps+"/"+name, new(wire.MapStatus)) == nil {
				return nil
			}
			return fmt.Errorf("create map %s: %w", name, err)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("create map %s: %w", name, err)
		case <-time.After(pollInterval):
		}
	}
}

func (c *Cluster) createMap(ctx context.Context, name string) error {
	body, err := json.Marshal(wire.MapRequest{Name: name})
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.MonitorURL()+wire.PathMaps, bytes.NewReader(body))
	if err != nil {
		return err
	}
	res, err := (&http.Client{Transport: c.http.Transport}).Do(req) // no timeout: blocks until the map is ready
	if err != nil {
		return err
	}
	defer res.Body.Close()
	response, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode == http.StatusOK {
		return err
	}
	return httpx.ParseError(res.StatusCode, res.Header, response)
}

// confirmNodeMoves asks the monitors to accept every node at its current address. Responses are ignored, because
// rejection is expected if the node has not moved or a primary is already serving.
func (c *Cluster) confirmNodeMoves(ctx context.Context) {
	for _, node := range c.Nodes() {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.MonitorURL()+"/v1/nodes/"+node+"/moved", nil)
		if err != nil {
			return
		}
		if res, err := c.http.Do(req); err == nil {
			_ = res.Body.Close()
		}
	}
}

// get sends a GET request and decodes the JSON response.
func (c *Cluster) get(ctx context.Context, address string, out any) error {
	return getWith(ctx, c.http, address, nil, out)
}

func getWith(ctx context.Context, client *http.Client, address string, header map[string]string, out any) error {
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
		return fmt.Errorf("%s returned %s", address, res.Status)
	}
	if out == nil {
		return nil
	}
	if err := json.NewDecoder(res.Body).Decode(out); err != nil {
		return fmt.Errorf("read response from %s: %w", address, err)
	}
	return nil
}
