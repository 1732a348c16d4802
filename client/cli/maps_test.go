package cli

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestMapSet_SendsLimit(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("PATCH /v1/maps/wiki", wire.MapResponse{Name: "wiki", Bytes: 14 << 20, Limit: 20 << 20, Warning: "too much"})
	require.Equal(t, result{problem.ExitOK, "wiki uses 14.0 MiB of 20.0 MiB\nwarning: too much\n", ""}, f.run(t, "map", "set", "wiki", "--limit", "20MiB"))
	require.Equal(t, problem.ExitOK, f.run(t, "map", "set", "wiki", "--limit", "none").code)
	require.Equal(t, []string{`PATCH /v1/maps/wiki {"limit":20971520}`, `PATCH /v1/maps/wiki {"limit":0}`}, f.requests())
}

func TestMapCommands_RejectInvalidArguments(t *testing.T) {
	f := newFakeMonitor(t)
	for want, args := range map[string][]string{
		"nothing to set":            {"set", "wiki"},
		"use at least 1MiB":         {"set", "wiki", "--limit", "1048575"},
		"at least 1MiB, or none":    {"create", "wiki", "--limit", "0"},
		"is not a size":             {"set", "wiki", "--limit", "-1MiB"},
		"--delimiter is empty":      {"usage", "wiki", "--delimiter", ""},
		"source is also the target": {"copy", "shop", "shop", "--replace", "--yes", "shop"},
		"confirm with --yes test":   {"copy", "shop", "test", "--replace", "--yes", "shop"},
		"--yes requires --replace":  {"copy", "shop", "test", "--yes", "test"},
	} {
		r := f.run(t, append([]string{"map"}, args...)...)
		require.Equal(t, problem.ExitUsage, r.code, args)
		require.Contains(t, r.stderr, want)
	}
	require.Empty(t, f.requests())
}

func TestMapDelete_NeedsForceWhileProxyHasClients(t *testing.T) {
	f := newFakeMonitor(t)
	grant := func(name string) protocol.GrantStatus { return protocol.GrantStatus{Map: name} }
	f.on("DELETE /v1/maps/shop", wire.MapResponse{Name: "shop"})
	f.on("GET /v1/status", wire.Cluster{Leader: "m1", LastBackup: time.Now(), Proxies: []wire.ProxyActivity{
		{Map: "shop", Host: "10.0.0.3", User: "web", Traffic: &wire.ProxyTraffic{Clients: 1}},
		{Map: "shop", Node: "app1", Name: "shop", User: "shop.app1", Traffic: new(wire.ProxyTraffic)},
		{Map: "shop", Node: "app2", Name: "shop", User: "shop.app2"}, // It has just been removed.
		{Map: "wiki", Node: "app2", Name: "wiki", Traffic: &wire.ProxyTraffic{Clients: 1}},
	}})
	f.on("GET /v1/users", wire.Users{Users: []wire.UserStatus{
		{Name: "ada", Grants: []protocol.GrantStatus{grant("shop"), grant("wiki")}},
		{Name: "shop.app1", Grants: []protocol.GrantStatus{grant("shop")}},
		{Name: "web", Grants: []protocol.GrantStatus{grant("shop")}},
		{Name: "wiki.app2", Grants: []protocol.GrantStatus{grant("wiki")}},
	}})

	r := f.run(t, "map", "delete", "shop", "--yes", "shop")
	require.Equal(t, problem.ExitRejected, r.code)
	require.Contains(t, r.stderr, "it has clients on 10.0.0.3: ")
	require.NotContains(t, f.requests(), "DELETE /v1/maps/shop?yes=shop")

	require.Equal(t, result{problem.ExitOK, `deleted map shop and all its data
a proxy remains: stop it on 10.0.0.3
a proxy remains: on app1, run understudy proxy --remove shop
a grant remains: run understudy user revoke ada --map shop
a user remains: run understudy user remove web
the last backup with its data is never pruned: see /usr/share/understudy/docs/erasing-data.md#erase-the-other-copies
`, ""}, f.run(t, "map", "delete", "shop", "--yes", "shop", "--force"))
}
