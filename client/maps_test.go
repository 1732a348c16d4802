package main

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

const ordersID protocol.MapID = 7

func (f *fake) ofOrders() wire.PrimaryEvent {
	return wire.PrimaryEvent{Cluster: "c1", Map: ordersID, MapName: "orders", Name: "app2", Address: f.address, Epoch: 1, Version: 1, Serving: true}
}

func TestMaps(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/maps", []wire.MapView{{Name: "default", Primary: "app1"}, {Map: ordersID, Name: "orders", Primary: "app2"}})
	require.Regexp(t, `(?s)^MAP .*\ndefault +app1 .*\norders +app2 `, f.run(t, "-maps").out)
	var all []wire.MapView
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "-maps", "-o", "json").out), &all))
	require.Equal(t, "orders", all[1].Name)

	f = newFake(t)
	f.on("POST /v1/maps", wire.MapChanged{Name: "users", Primary: "app1", Members: []string{"app1", "app2"}, Serving: true})
	require.Equal(t, result{problem.ExitDone, "created map users on app1, app2, with app1 as primary\n", ""}, f.run(t, "-create-map", "users"))
	f.on("DELETE /v1/maps/users", wire.MapChanged{Name: "users"})
	require.Equal(t, result{problem.ExitDone, "dropped map users, with all its data\n", ""}, f.run(t, "-drop-map", "users", "-yes", "users"))
	require.Equal(t, []string{`POST /v1/maps {"name":"users"}`, "DELETE /v1/maps/users?yes=users"}, f.requests())
}

func TestDataOfAnotherMap(t *testing.T) {
	f := newFake(t)
	f.write(t, kv.Op{Kind: kv.OpPut, Key: "k", Value: "of default"})
	require.Equal(t, result{problem.ExitDone, "set \"k\" at revision 2, copies: 2\n", ""}, f.run(t, "-map", "orders", "-put", "k=of orders"))
	require.Equal(t, "of orders\n", f.run(t, "-map", "orders", "-get", "k").out)
	require.Equal(t, "of default\n", f.run(t, "-map", "default", "-get", "k").out)
	require.Equal(t, "of default\n", f.run(t, "-get", "k").out)
	f.copyAt("/v1/maps/orders", 2, 2, `{"k":"of orders"}`)
	require.JSONEq(t, `{"k":"of orders"}`, f.run(t, "-map", "orders", "-get-state", "app2").out)
	lines, code := f.interrupted(t, 1, "-map", "orders", "-watch")
	require.Equal(t, problem.ExitDone, code)
	require.Equal(t, "2          is      k = of orders", lines[0])

	for _, action := range [][]string{{"-put", "k=v"}, {"-watch"}} {
		got := f.run(t, append(action, "-map", "users")...)
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.errors, `client: there is no map "users": create it with client -create-map users`)
	}
}

func TestTheSearchForAMapIsInterrupted(t *testing.T) {
	f := newFake(t)
	ctx, cancel := context.WithCancel(t.Context())
	f.answers["GET /v1/maps/orders"] = func(_ http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
	}
	var errs strings.Builder
	code := Process{
		Args: []string{"-monitor", f.address, "-map", "orders", "-get", "k", "-timeout", "1h"}, Env: func(string) string { return "" }, Stdout: io.Discard, Stderr: &errs,
	}.Run(ctx)
	require.NotZero(t, code)
	require.Contains(t, errs.String(), "canceled")
}

func TestEventsOfSeveralMaps(t *testing.T) {
	f := newFake(t)
	second := f.ofOrders()
	second.Version++
	dropped := wire.PrimaryEvent{Cluster: "c1", Map: ordersID, MapName: "orders", Dropped: true}
	f.stream("/v1/events", f.primaryEvent(t), event(t, "7", wire.EventPrimary, f.ofOrders()), f.primaryEvent(t),
		event(t, "7", wire.EventPrimary, second), event(t, "7", wire.EventPrimary, dropped),
		event(t, "8", wire.EventHistory, registry.HistoryEvent{ID: 8, Kind: "promoted", Map: ordersID, MapName: "orders", Epoch: 4, Detail: "app1 is down"}))
	lines, code := f.interrupted(t, 4, "-events")
	require.Equal(t, problem.ExitDone, code)
	require.Contains(t, lines[0], "  primary is app1 at ")
	require.Contains(t, lines[1], "  map orders: primary is app2 at ")
	require.Contains(t, lines[2], "  map orders: it was dropped")
	require.Contains(t, lines[3], "  promoted: app1 is down (map orders, epoch 4)")
}
