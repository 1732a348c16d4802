package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// This file sends the admin requests that tests of all subjects need.

// admin sends an admin request to the first monitor.
func (c *cluster) admin(method, path, body string) response {
	c.logs.logAction(strings.TrimSpace("admin request: " + path + " " + body))
	return c.http.send(method, monitorAddress+path, body)
}

// mustAdmin sends an admin request and asserts success.
func (c *cluster) mustAdmin(method, path, body string) {
	c.t.Helper()
	resp := c.admin(method, path, body)
	require.Equal(c.t, problem.Code(""), resp.code(), "%s %s: %s", path, body, resp.body)
}

// adminAsync sends an admin request in the background and returns a channel for its response.
func (c *cluster) adminAsync(path, body string) <-chan response {
	done := make(chan response, 1)
	go func() { done <- c.admin(http.MethodPost, path, body) }()
	return done
}

func (c *cluster) switchover() {
	c.t.Helper()
	c.mustAdmin(http.MethodPost, "/v1/switchover", "")
}

func (c *cluster) setMaintenance(name string, on bool) {
	c.t.Helper()
	c.mustAdmin(http.MethodPut, "/v1/nodes/"+name+"/maintenance", fmt.Sprintf(`{"on":%t}`, on))
}

func (c *cluster) pauseFailover(on bool) {
	c.t.Helper()
	c.mustAdmin(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":%t}`, on))
}

// forceFailover forces a failover of the default map. The old primary must be stopped.
func (c *cluster) forceFailover(to string) {
	c.t.Helper()
	time.Sleep(2 * time.Second)
	c.mustAdmin(http.MethodPost, "/v1/failover", fmt.Sprintf(`{"to":%q,"force":true,"confirm_stopped":true,"reason":"fire"}`, to))
}

func (c *cluster) remove(name string) response {
	return c.http.send(http.MethodDelete, monitorAddress+"/v1/nodes/"+name, "")
}

// rebuild requests a registry rebuild with node as the primary.
func (c *cluster) rebuild(node string, force bool) response {
	request, err := json.Marshal(wire.RebuildRequest{Node: node, Reason: "the disk is lost", Force: force})
	require.NoError(c.t, err)
	return c.admin(http.MethodPost, wire.PathRebuild, string(request))
}

func (c *cluster) mustRebuild(node string, force bool) wire.RebuildResponse {
	c.t.Helper()
	resp := c.rebuild(node, force)
	require.Empty(c.t, resp.code(), "%s", resp.body)
	var out wire.RebuildResponse
	require.NoError(c.t, json.Unmarshal(resp.body, &out))
	require.True(c.t, out.Serving)
	return out
}

func (c *cluster) createMap(name string) {
	c.t.Helper()
	c.mustAdmin(http.MethodPost, wire.PathMaps, fmt.Sprintf(`{"name":%q}`, name))
}

// createMaps creates maps until there are count in total, and waits for full replication.
func (c *cluster) createMaps(count int) {
	var wg sync.WaitGroup
	for i := range 16 {
		wg.Go(func() {
			for k := i; k < count-1; k += 16 {
				c.createMap(fmt.Sprint("m", k))
			}
		})
	}
	wg.Wait()
	c.waitMaps("all replicas", fullyReplicated)
}

func (c *cluster) deleteMap(name string) {
	c.t.Helper()
	c.mustAdmin(http.MethodDelete, wire.PathMaps+"/"+name+"?yes="+name, "")
}

func (c *cluster) addMonitorBody(name string) string {
	return fmt.Sprintf(`{"name":%q,"address":%q}`, name, c.http.advertised(monitorAt(name)))
}
