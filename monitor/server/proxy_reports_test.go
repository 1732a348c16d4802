package server

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func reportOf(user string, runID int, at time.Time) receivedReport {
	return receivedReport{ProxyReport: wire.ProxyReport{RunID: uint64(runID)}, user: user, at: at}
}

func TestProxyReports_AreBounded(t *testing.T) {
	var p proxyReports
	now := time.Now()

	for i := range maxProxyReports {
		require.NoError(t, p.add(reportOf(fmt.Sprint("user", i/maxUserProxyReports), i, now)))
		if i+1 == maxUserProxyReports {
			require.Error(t, p.add(reportOf("user0", -1, now)), "the user's limit")
		}
	}
	require.Error(t, p.add(reportOf("another", 0, now)), "the total limit")

	almostExpired := now.Add(proxyReportTTL - 1)
	require.NoError(t, p.add(reportOf("user0", 0, almostExpired)), "a listed proxy")
	require.Len(t, p.current(almostExpired), maxProxyReports)

	expired := now.Add(proxyReportTTL)
	require.NoError(t, p.add(reportOf("another", 0, expired)))
	require.Len(t, p.current(expired), 2)
}

func TestProxyReport_ValidatesLimits(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	const five = `"get":1,"set":1,"del":1,"ttl":1,"incr":1`
	padded := func(size int) string { return "{}" + strings.Repeat(" ", size-2) }

	for body, isValid := range map[string]bool{
		`{"traffic":{"top_commands":{` + five + `}}}`:          true,
		`{"traffic":{"top_commands":{` + five + `,"ping":1}}}`: false,
		`{"traffic":{"commands_per_second":1000000000}}`:       true,
		`{"traffic":{"commands_per_second":1000000001}}`:       false,
		`{"traffic":{"commands_per_second":-1}}`:               false,
		`{"traffic":{"clients":-1}}`:                           false,
		`{"traffic":{"port":"call us"}}`:                       false,
		`{"field_of_a_later_version":1}`:                       true,
		padded(wire.MaxProxyReport):                            true,
		padded(wire.MaxProxyReport + 1):                        false,
	} {
		require.Equal(t, isValid, do(t, a, "POST", wire.PathProxyReport, body).Code == http.StatusOK, body)
	}
}

// unusableCoordinator panics on any call.
type unusableCoordinator struct{ apiCoordinator }

// The coordinator's lock is all that a heartbeat waits for.
func TestProxyReport_NeverCallsCoordinator(t *testing.T) {
	a := route(daemon.Options{}, apiOptions{Coordinator: unusableCoordinator{}, Membership: new(fakeMembership), Raft: echoHandler("raft")})
	require.Equal(t, http.StatusOK, do(t, a, "POST", wire.PathProxyReport, `{"map":7}`).Code)
}

func TestListProxies_CombinesNodesUsersAndReports(t *testing.T) {
	const shop, deleted protocol.MapID = 7, 8
	c := wire.Cluster{
		Maps: []wire.MapStatus{{Name: "default"}, {Map: shop, Name: "shop"}},
		Nodes: []wire.NodeStatus{
			{Name: "app1", Proxies: []wire.ProxyStatus{{Name: "blog", State: wire.ProxyFailing}, {Name: "shop", State: wire.ProxyServing}}},
			{Name: "app2", Proxies: []wire.ProxyStatus{{Name: "shop", State: wire.ProxyUnresponsive}}},
			{Name: "app3", State: protocol.StateUnreachable},
			{Name: "app4", State: protocol.StateUnreachable}, // It has no user, so it never had a proxy.
		},
	}
	users := protocol.Users{List: []protocol.User{{Name: "blog.app1", Grants: []protocol.Grant{{Map: "blog", MapID: deleted}}}}}
	for _, name := range []string{"shop.app1", "shop.app2", "shop.app3"} {
		users.List = append(users.List, protocol.User{Name: name, Grants: []protocol.Grant{{Map: "shop", MapID: shop}}})
	}

	report := func(user string, id protocol.MapID, clients uint32, second int64) receivedReport {
		r := wire.ProxyReport{Map: id, Traffic: wire.ProxyTraffic{Clients: clients}}
		return receivedReport{ProxyReport: r, user: user, host: "10.0.0.9", at: time.Unix(second, 0)}
	}
	reports := []receivedReport{
		report("shop.app1", shop, 12, 5),
		report("shop.app1", shop, 99, 0), // before its restart
		report("container", shop, 3, 5),
		report("container", deleted, 4, 5),
	}

	require.Equal(t, []wire.ProxyActivity{
		{Map: "shop", User: "container", Host: "10.0.0.9", Traffic: &wire.ProxyTraffic{Clients: 3}},
		{Map: "shop", Name: "shop", Node: "app1", State: wire.ProxyServing, User: "shop.app1", Host: "10.0.0.9", Traffic: &wire.ProxyTraffic{Clients: 12}},
		{Map: "shop", Name: "shop", Node: "app2", State: wire.ProxyUnresponsive, User: "shop.app2"},
		{Map: "shop", Name: "shop", Node: "app3", State: wire.ProxyUnchecked, User: "shop.app3"},
	}, listProxies(c, users, reports))
}
