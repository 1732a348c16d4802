package api

import (
	"cmp"
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/role"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// startOnRole starts "understudy node on-role" on the host "beside-NODE". If user is nil, it authenticates with the
// cluster secret, if any.
func startOnRole(c *framework.Cluster, cmds *fakeCommands, o role.Options, user *framework.Login) *framework.Process {
	host := "beside-" + o.Node
	creds := secure.Credentials{SecretFile: c.Encryption("beside").SecretFile}
	if user != nil {
		creds = secure.Credentials{User: user.Name, Password: user.Password, CAFile: c.CAFile()}
	}
	l, err := secure.NewLogin(creds, c.Net.Host(host).Dial, zerolog.Nop())
	require.NoError(c.T, err)
	o.HTTP = &http.Client{Transport: access.UserTransport(&http.Transport{DialContext: l.Dial}, l.Authorization)}
	o.Map, o.Timeout, o.Monitors = cmp.Or(o.Map, "default"), cmp.Or(o.Timeout, role.DefaultTimeout), c.Monitors.Addresses()
	o.Start, o.Notify = cmds.start, c.Logs.LogAction
	proc := framework.StartProcess(func(ctx context.Context) error {
		defer o.HTTP.CloseIdleConnections()
		return role.Run(ctx, o)
	})
	c.T.Cleanup(func() { _ = proc.Stop() }) // tests check the errors they expect
	return proc
}

// roles returns the role of each run, separated by spaces.
func (c *fakeCommands) roles() string {
	var all []string
	for _, r := range c.records() {
		all = append(all, r.env["ROLE"])
	}
	return strings.Join(all, " ")
}

func TestOnRole_FollowsRoleChanges(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		first, second := c.Roles()
		a, b := fixedCommands(0, 0), fixedCommands(0, 0)
		startOnRole(c, a, role.Options{Node: first}, nil)
		startOnRole(c, b, role.Options{Node: second}, nil)
		var wantA, wantB string
		expectAfter := func(d time.Duration, nextA, nextB string) {
			t.Helper()
			time.Sleep(d)
			wantA, wantB = strings.TrimSpace(wantA+" "+nextA), strings.TrimSpace(wantB+" "+nextB)
			require.Equal(t, []string{wantA, wantB}, []string{a.roles(), b.roles()})
		}
		expectAfter(100*time.Millisecond, "primary", "standby")
		require.Equal(t, map[string]string{
			"ROLE": "primary", "EPOCH": "1", "EVENT": "start", "MAP": "default", "NODE": first,
			"DETAIL": "the role of " + first + " in map default is primary",
		}, a.records()[0].env)

		c.Admin.Switchover()
		expectAfter(500*time.Millisecond, "standby", "primary")
		require.Equal(t, "role-change", a.records()[1].env["EVENT"])

		c.Nodes.Crash(second)
		expectAfter(500*time.Millisecond, "primary", "none")
		c.Nodes.Start(second)
		c.WaitReplicas()
		expectAfter(500*time.Millisecond, "", "standby")

		c.Monitors.CrashFirst()
		expectAfter(5*time.Second, "", "")
		lateCommands, notifiedCommands := fixedCommands(0, 0), fixedCommands(0, 0)
		startOnRole(c, lateCommands, role.Options{Node: first}, nil)
		startOnRole(c, notifiedCommands, role.Options{Node: first, Address: framework.NodeAt(first)}, nil)
		expectAfter(3*time.Second, "", "")
		require.Equal(t, []string{"none", "primary"}, []string{lateCommands.roles(), notifiedCommands.roles()})
		c.Monitors.StartFirst()
		expectAfter(5*time.Second, "", "")
		require.Equal(t, "none primary", lateCommands.roles())

		c.Network.PartitionFromCluster(first) // still reachable from its local client
		expectAfter(2500*time.Millisecond, "", "primary")
		expectAfter(2*time.Second, "none", "")
		c.Net.HealAll()
		c.WaitReplicas()
		expectAfter(1500*time.Millisecond, "standby", "")

		c.Freeze(first)
		expectAfter(4500*time.Millisecond, "none", "")
		c.Unfreeze(first)
		c.WaitReplicas()
		expectAfter(1500*time.Millisecond, "standby", "")

		c.Freeze(second)
		expectAfter(2500*time.Millisecond, "primary", "")
		expectAfter(2*time.Second, "", "none")
		c.Unfreeze(second)
		c.WaitReplicas()
		expectAfter(1500*time.Millisecond, "", "standby")
	})
}

func TestOnRole_HonorsMapAndPermissions(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all maps are fully replicated", framework.FullyReplicated)
		c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		node, cmds := c.AllMaps()["orders"].Primary, fixedCommands(0, 0)
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "orders"})
		bob := c.Admin.AddUser(wire.UserRequest{Name: "bob", Permission: "read"})
		for want, rejected := range map[string]*framework.Process{
			"app1=host:port":           startOnRole(c, cmds, role.Options{Node: "app1", Map: "orders"}, &ann),
			"the nodes are app1, app2": startOnRole(c, cmds, role.Options{Node: "app3"}, &bob),
			"other":                    startOnRole(c, cmds, role.Options{Node: "app1", Map: "other"}, &bob),
			"password":                 startOnRole(c, cmds, role.Options{Node: "app1"}, &framework.Login{Name: "bob", Password: ann.Password}),
		} {
			<-rejected.Done
			require.ErrorContains(t, rejected.Err, want)
		}
		require.Empty(t, cmds.records())

		inDefault, wrongMap := fixedCommands(0, 0), fixedCommands(0, 0)
		startOnRole(c, cmds, role.Options{Node: node, Address: framework.NodeAt(node), Map: "orders"}, &ann)
		startOnRole(c, inDefault, role.Options{Node: node}, &bob)
		startOnRole(c, wrongMap, role.Options{Node: "app3", Address: framework.NodeAt(node)}, nil)
		time.Sleep(time.Second)
		c.Admin.DeleteMap("orders")
		time.Sleep(3 * time.Second)
		require.Equal(t, []string{"primary none", "standby", "none"}, []string{cmds.roles(), inDefault.roles(), wrongMap.roles()})
		require.Contains(t, wrongMap.records()[0].env["DETAIL"], "expected node app3")
		require.NotEqual(t, "0", cmds.records()[0].env["EPOCH"], "a single-map user should also get the epoch")
		require.Equal(t, "0", cmds.records()[1].env["EPOCH"], "the role none has no epoch")
	})
}

func TestOnRole_RetriesFailedAndHungCommands(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		c.Monitors.Stop(framework.MonitorName) // speeds up the simulation
		failing, hanging := fixedCommands(0, 1), fixedCommands(time.Hour, 0)
		o := role.Options{Node: primary, Address: framework.NodeAt(primary), Timeout: 10 * time.Second}
		procs := []*framework.Process{startOnRole(c, failing, o, nil), startOnRole(c, hanging, o, nil)}
		time.Sleep(62 * time.Second)
		for _, p := range procs {
			require.NoError(t, p.Stop())
		}
		var pauses []float64
		for i, r := range failing.records()[1:] {
			pauses = append(pauses, r.startedAt.Sub(failing.records()[i].exitedAt).Seconds())
		}
		require.Equal(t, []float64{1, 2, 4, 8, 16, 30}, pauses)
		hung := hanging.records()[0]
		require.Equal(t, []time.Duration{10 * time.Second, 12 * time.Second}, []time.Duration{
			hung.terminatedAt.Sub(hung.startedAt), hung.exitedAt.Sub(hung.startedAt),
		})
		require.Equal(t, "primary primary primary primary", hanging.roles())
		require.False(t, hanging.hasOverlap())
	})
}

func TestOnRole_LatestRoleWins(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		slow, failing := fixedCommands(3*time.Second, 0), fixedCommands(0, 1)
		hanging := &fakeCommands{behavior: func(env map[string]string) (time.Duration, int) {
			return map[string]time.Duration{"primary": time.Hour}[env["ROLE"]], 0
		}}
		for _, cmds := range []*fakeCommands{slow, failing, hanging} {
			startOnRole(c, cmds, role.Options{Node: primary}, nil)
		}
		time.Sleep(1200 * time.Millisecond)
		c.Admin.Switchover()
		changed := time.Now()
		time.Sleep(600 * time.Millisecond)
		require.Equal(t, "primary primary standby", failing.roles(), "a role change should skip the backoff")
		c.Nodes.Crash(primary)
		time.Sleep(10 * time.Second)
		require.Equal(t, []string{"primary none", "primary none"}, []string{slow.roles(), hanging.roles()})
		require.Zero(t, slow.records()[0].terminatedAt)
		require.WithinDuration(t, changed.Add(5*time.Second), hanging.records()[0].terminatedAt, 500*time.Millisecond)
		require.False(t, slow.hasOverlap() || hanging.hasOverlap())
	})
}

// The primary role moves away and back during one run. The command must run again, because the other machine has run
// its own as primary and may have claimed an address.
func TestOnRole_RerunsInNewEpoch(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		slow := fixedCommands(4*time.Second, 0)
		startOnRole(c, slow, role.Options{Node: primary}, nil)
		for range 2 {
			time.Sleep(500 * time.Millisecond)
			c.WaitReplicas()
			c.Admin.Switchover()
		}
		time.Sleep(10 * time.Second)
		require.Equal(t, "primary primary", slow.roles())
		runs := slow.records()
		require.Equal(t, []string{"1", "3"}, []string{runs[0].env["EPOCH"], runs[1].env["EPOCH"]})
	})
}
