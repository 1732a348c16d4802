package framework

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// Admin sends an operator's requests. A method that returns no [Response] requires success.
type Admin struct{ *Cluster }

// This file sends the admin requests that tests of all subjects need.

// Send sends an admin request to the first monitor.
func (c Admin) Send(method, path, body string) Response {
	c.Logs.LogAction(strings.TrimSpace("admin request: " + path + " " + body))
	return c.HTTP.Send(method, MonitorAddress+path, body)
}

// MustSend sends an admin request and asserts success.
func (c Admin) MustSend(method, path, body string) {
	c.T.Helper()
	resp := c.Send(method, path, body)
	require.Equal(c.T, problem.Code(""), resp.Code(), "%s %s: %s", path, body, resp.Body)
}

// SendAsync sends an admin request in the background and returns a channel for its response.
func (c Admin) SendAsync(path, body string) <-chan Response {
	done := make(chan Response, 1)
	go func() { done <- c.Send(http.MethodPost, path, body) }()
	return done
}

// Switchover hands the default map to its standby.
func (c Admin) Switchover() {
	c.T.Helper()
	c.MustSend(http.MethodPost, "/v1/switchover", "")
}

// SetMaintenance starts or ends a node's maintenance.
func (c Admin) SetMaintenance(name string, on bool) {
	c.T.Helper()
	c.MustSend(http.MethodPut, "/v1/nodes/"+name+"/maintenance", fmt.Sprintf(`{"on":%t}`, on))
}

// PauseFailover pauses or resumes automatic failover.
func (c Admin) PauseFailover(on bool) {
	c.T.Helper()
	c.MustSend(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":%t}`, on))
}

// ForceFailover forces a failover of the default map. The old primary must be stopped.
func (c Admin) ForceFailover(to string) {
	c.T.Helper()
	time.Sleep(2 * time.Second)
	c.MustSend(http.MethodPost, "/v1/failover", fmt.Sprintf(`{"to":%q,"force":true,"confirm_stopped":true,"reason":"fire"}`, to))
}

// RemoveNode asks the first monitor to remove a node.
func (c Admin) RemoveNode(name string) Response {
	return c.HTTP.Send(http.MethodDelete, MonitorAddress+"/v1/nodes/"+name, "")
}

// Rebuild requests a registry rebuild with node as the primary.
func (c Admin) Rebuild(node string, force bool) Response {
	request, err := json.Marshal(wire.RebuildRequest{Node: node, Reason: "the disk is lost", Force: force})
	require.NoError(c.T, err)
	return c.Send(http.MethodPost, wire.PathRebuild, string(request))
}

// MustRebuild is like [Admin.Rebuild], but requires success.
func (c Admin) MustRebuild(node string, force bool) wire.RebuildResponse {
	c.T.Helper()
	resp := c.Rebuild(node, force)
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	var out wire.RebuildResponse
	require.NoError(c.T, json.Unmarshal(resp.Body, &out))
	require.True(c.T, out.Serving)
	return out
}

// CreateMap creates a map, and does not wait for its replicas.
func (c Admin) CreateMap(name string) {
	c.T.Helper()
	c.MustSend(http.MethodPost, wire.PathMaps, fmt.Sprintf(`{"name":%q}`, name))
}

// CreateMaps creates maps until there are count in total, and waits for full replication.
func (c Admin) CreateMaps(count int) {
	var wg sync.WaitGroup
	for i := range 16 {
		wg.Go(func() {
			for k := i; k < count-1; k += 16 {
				c.CreateMap(fmt.Sprint("m", k))
			}
		})
	}
	wg.Wait()
	c.WaitMaps("all replicas", FullyReplicated)
}

// DeleteMap deletes a map.
func (c Admin) DeleteMap(name string) {
	c.T.Helper()
	c.MustSend(http.MethodDelete, wire.PathMaps+"/"+name+"?yes="+name, "")
}

// AddMonitorBody returns the body of a request to add the named monitor.
func (c Admin) AddMonitorBody(name string) string {
	return fmt.Sprintf(`{"name":%q,"address":%q}`, name, c.HTTP.advertised(MonitorAt(name)))
}

// AddUser adds a user and returns a client for it on a host of the same name.
func (c Admin) AddUser(o wire.UserRequest) Login {
	c.T.Helper()
	request, err := json.Marshal(o)
	require.NoError(c.T, err)
	resp := c.Send(http.MethodPost, wire.PathUsers, string(request))
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	var added wire.UserResponse
	require.NoError(c.T, json.Unmarshal(resp.Body, &added))
	require.Empty(c.T, added.Unconfirmed)
	user, err := secure.NewLogin(secure.Credentials{User: o.Name, CAFile: c.CAFile()}, c.Net.Host(o.Name).Dial, zerolog.Nop())
	require.NoError(c.T, err)
	l := Login{NewClient(user.Dial), o.Name, added.Password}
	c.T.Cleanup(l.Close)
	return l
}

// Grant gives user a permission on a map.
func (c Admin) Grant(user string, permission protocol.Permission, mapName string) {
	c.T.Helper()
	c.MustSend(http.MethodPut, wire.PathUsers+"/"+user+wire.PathGrants+"/"+mapName, fmt.Sprintf(`{"permission":%q}`, permission))
}

// Revoke removes the grant of user on a map.
func (c Admin) Revoke(user, mapName string) {
	c.T.Helper()
	c.MustSend(http.MethodDelete, wire.PathUsers+"/"+user+wire.PathGrants+"/"+mapName, "")
}

// LoginFile adds a user with write permission on a map, or on all if mapName is empty, and returns its login file.
func (c Admin) LoginFile(user, mapName string) string {
	f := secure.LoginFile{
		User: user, Password: c.AddUser(wire.UserRequest{Name: user, Permission: protocol.PermWrite, Map: mapName}).Password,
		Monitors: c.Monitors.Addresses(), Map: mapName,
	}
	for _, name := range c.Nodes.Names() {
		f.Nodes = append(f.Nodes, NodeAt(name))
	}
	var err error
	f.Authority, err = os.ReadFile(c.CAFile())
	require.NoError(c.T, err)
	name := filepath.Join(c.Dir, user+".login")
	require.NoError(c.T, os.WriteFile(name, f.Text(), 0o600))
	return name
}

// SendToLeader sends a request directly to the leader.
func (c Admin) SendToLeader(method, path, body string) Response {
	return c.HTTP.Send(method, MonitorAt(c.Monitors.Leader())+path, body)
}
