package observability

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/backup"
	"understudy.example/client/operations/health"
	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// proxyFaultDelay outlasts the three checks after which a node reports a proxy.
const proxyFaultDelay = 45 * time.Second

// proxyServices plays systemd for the proxy shop on each node's machine.
type proxyServices struct {
	*framework.Cluster
	logins  map[string]string // by node
	running map[string]framework.LocalProxy

	mu        sync.Mutex
	installed map[string]map[proxyunit.Instance]proxyunit.Proxy // by node
}

func (s *proxyServices) configure(node string, o *appnode.Options) {
	o.Supervisor.BootID = "boot of " + node
	o.InstalledProxies = func() map[proxyunit.Instance]proxyunit.Proxy {
		s.mu.Lock()
		defer s.mu.Unlock()
		return maps.Clone(s.installed[node])
	}
	o.DialProxy = func(ctx context.Context, network, _ string) (net.Conn, error) {
		host := framework.ProxyHostOf(node)
		return s.Net.Host(host).Dial(ctx, network, host+":7379")
	}
}

func (s *proxyServices) setInstalled(node string, isInstalled bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.installed[node] = nil
	if isInstalled {
		s.installed[node] = map[proxyunit.Instance]proxyunit.Proxy{"shop": {Address: "127.0.0.1:7379", IsEnabled: true}}
	}
}

// startOn starts a proxy with the login of node, on a host that has the given boot ID.
func (s *proxyServices) startOn(host, node, bootID string, configure ...func(*proxy.Options)) framework.LocalProxy {
	login := secure.Credentials{LoginFile: s.logins[node]}
	return s.Clients.StartProxyAs(host, login, "shop", s.Clients.Near(node), func(o *proxy.Options) {
		o.Supervisor.BootID = bootID
		o.IsLocal = func(string) bool { return false } // as behind NAT
		for _, f := range configure {
			f(o)
		}
	})
}

func (s *proxyServices) start(node string) {
	s.running[node] = s.startOn(framework.ProxyHostOf(node), node, "boot of "+node)
}

func (s *proxyServices) stop(node string) { require.NoError(s.T, s.running[node].Process.Stop()) }

func withProxyServices(t *testing.T, scenario func(t *testing.T, s *proxyServices, h *webhook)) {
	t.Parallel()
	s := &proxyServices{
		logins: map[string]string{}, running: map[string]framework.LocalProxy{}, installed: map[string]map[proxyunit.Instance]proxyunit.Proxy{},
	}
	o := installations()["bucket"]
	o.Node = s.configure

	withWebhook(t, o, func(t *testing.T, c *framework.Cluster, h *webhook) {
		s.Cluster = c
		c.Admin.CreateMap("shop")
		for _, node := range c.Nodes.Names() {
			s.logins[node] = c.Admin.LoginFile("shop."+node, "shop")
			s.setInstalled(node, true)
			s.start(node)
		}
		time.Sleep(proxyFaultDelay)
		require.Equal(t, []wire.ProxyStatus{{Name: "shop", State: wire.ProxyServing}}, c.NodeStatus("app2").Proxies)
		require.Empty(t, c.Problems())

		scenario(t, s, h)
	})
}

func TestProxy_AlertsOnceIfStopped(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, h *webhook) {
		s.stop("app2")
		time.Sleep(proxyFaultDelay)
		var printed strings.Builder
		require.NoError(t, health.WriteStatus(&printed, s.HTTP.Cluster()))
		require.Contains(t, printed.String(), "DEGRADED  the proxy shop on app2 does not respond")
		require.Contains(t, printed.String(), "Proxies on app1: shop (0 clients)\nProxies on app2: shop (unresponsive)\n")
		s.RequireMetric(framework.MonitorAddress, `understudy_node_proxy_down{node="app2",proxy="shop"} 1`)
		h.expect(t, "unhealthy: the proxy shop on app2 .* understudy proxy --install shop")

		s.start("app2")
		h.expect(t, "healthy again")

		var history registry.History
		require.NoError(t, json.Unmarshal(s.HTTP.SendWithin(time.Second, http.MethodGet, framework.MonitorAddress+"/v1/history", "").Body, &history))
		var outage []string
		for _, e := range history.Events {
			if e.Subject == "shop" {
				outage = append(outage, eventlog.Describe(e).Message)
			}
		}
		require.Equal(t, []string{"the proxy shop on app2 is unresponsive", "the proxy shop on app2 is serving again"}, outage)
	})
}

// proxiesAt returns the proxies in a monitor's status.
func (s *proxyServices) proxiesAt(monitor string) []wire.ProxyActivity {
	var status wire.Cluster
	resp := s.HTTP.SendWithin(time.Second, http.MethodGet, framework.MonitorAt(monitor)+wire.PathClusterStatus, "")
	require.NoError(s.T, json.Unmarshal(resp.Body, &status))
	return status.Proxies
}

func TestProxy_ReportsTrafficToEveryMonitor(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		client := s.running["app1"].Redis()
		client.Do("SET", "secret-key", "secret-value")
		client.Do("LPOP", "secret-key")
		client.Do("LPOP", "secret-key")
		time.Sleep(wire.ProxyReportInterval + time.Second)

		for _, monitor := range s.Monitors.Names() {
			proxies := s.proxiesAt(monitor)
			require.Len(t, proxies, 2)

			p := proxies[0]
			require.Equal(t, []string{"shop", "app1", "shop.app1"}, []string{p.Map, p.Node, p.User})
			require.EqualValues(t, 1, p.Traffic.Clients)
			require.EqualValues(t, 2, p.Traffic.TopCommands["lpop"])
			require.Equal(t, map[string]uint64{"WRONGTYPE": 2}, p.Traffic.Errors)
		}
	})
}

func TestProxyReport_AddsNoTextToStatus(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		guest := s.Admin.AddUser(wire.UserRequest{Name: "guest", Permission: protocol.PermRead, Map: protocol.DefaultMapName})
		time.Sleep(framework.UserPropagationDelay)
		send := func(id protocol.MapID) problem.Code {
			const format = `{"map":%s,"node":"evil","traffic":{"host":"evil","top_commands":{"get":1,"evil":2,"<evil>":3},"errors":{"EVIL":4}}}`
			mapID, err := json.Marshal(id)
			require.NoError(t, err)
			return guest.Request(http.MethodPost, framework.MonitorAddress+wire.PathProxyReport, fmt.Sprintf(format, mapID)).Code()
		}

		require.Equal(t, problem.Forbidden, send(s.HTTP.Cluster().Maps[1].Map))
		require.Empty(t, send(protocol.DefaultMap))

		status := s.HTTP.Cluster()
		require.Equal(t, map[string]uint64{"get": 1}, status.Proxies[0].Traffic.TopCommands)
		text, err := json.Marshal(status)
		require.NoError(t, err)
		require.NotContains(t, strings.ToLower(string(text)), "evil")
		require.Empty(t, s.Problems())
	})
}

// The established connections outlive the old secret, so only a new one reveals that the login lacks the new CA.
func TestProxy_IsReportedIfForgottenInRotation(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		next := secure.GenerateSecret()
		for _, secrets := range [][]string{{s.Secret, next}, {next}} {
			for _, name := range slices.Concat(s.Nodes.Names(), s.Monitors.Names(), []string{"client"}) {
				s.SetSecret(name, secrets...)
			}
			time.Sleep(framework.SettleDelay)
		}

		forgotten := s.running["app2"]
		require.Equal(t, "OK", forgotten.Redis().Do("SET", "k", "v"))
		require.Equal(t, http.StatusServiceUnavailable, forgotten.App.Send(http.MethodGet, forgotten.Host+":7380/readyz", "").Status)

		time.Sleep(proxyFaultDelay)
		require.Contains(t, s.Finding(diagnose.ProxyDown).Summary, "cannot log in")
	})
}

func TestProxy_IsMissingOnlyIfInstalledElsewhere(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		s.Admin.AddUser(wire.UserRequest{Name: "reports.app2", Permission: protocol.PermWrite, Map: "shop"})
		s.stop("app2")
		s.setInstalled("app2", false)
		time.Sleep(proxyFaultDelay)

		require.Equal(t, []wire.ProxyStatus{{Name: "shop", State: wire.ProxyMissing}}, s.NodeStatus("app2").Proxies)
		require.Len(t, s.Problems(), 1)
		require.Contains(t, s.Problems()[0], "old flags, as in /usr/share/understudy/docs/disaster-recovery.md")
	})
}

func TestProxy_IsMissingWithComposeFlags(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		s.stop("app2")
		s.setInstalled("app2", false)

		for isOpen, flag := range map[bool]string{true: "--compose-no-password", false: "--compose-password-file FILE"} {
			s.mu.Lock()
			s.installed["app1"]["shop"] = proxyunit.Proxy{Address: "127.0.0.1:7379", IsEnabled: true, HasRelay: true, IsRelayOpen: isOpen}
			s.mu.Unlock()

			time.Sleep(proxyFaultDelay)
			require.Equal(t, "understudy proxy --install shop --compose SERVICE "+flag, s.Finding(diagnose.ProxyDown).Command)
		}
	})
}

// sendWrongPassword plays an application with a wrong password for the given time.
func (s *proxyServices) sendWrongPassword(node string, d time.Duration) {
	client := s.running[node].Redis()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Second) {
		require.Contains(s.T, client.Do("AUTH", "wrong"), "WRONGPASS")
	}
}

func TestProxy_AlertsOnceIfRejecting(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, h *webhook) {
		s.sendWrongPassword("app2", 3*time.Minute)
		h.expect(t, "unhealthy: the proxy shop on app2 rejects .* /etc/understudy-proxy/shop/redis.env")

		require.Equal(t, "OK", s.running["app2"].Redis().Do("SET", "k", "v"))
		h.expect(t, "healthy again")
	})
}

func TestProxy_MayRejectDuringMaintenance(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		_, standby := s.Roles()
		s.Admin.SetMaintenance(standby, true)
		s.sendWrongPassword(standby, 3*time.Minute)
		require.Equal(t, wire.ProxyRejecting, s.NodeStatus(standby).Proxies[0].State)
		require.Empty(t, s.Findings(diagnose.ProxyDown))

		s.Admin.SetMaintenance(standby, false)
		time.Sleep(framework.SettleDelay)
		require.Len(t, s.Findings(diagnose.ProxyDown), 1)
	})
}

func TestProxy_IsNotBlamedForLostMachine(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, h *webhook) {
		primary, _ := s.Roles()
		s.stop(primary)
		powerCycle(s.Cluster, primary, 100*time.Second)
		s.start(primary)
		time.Sleep(alertWait)

		var kinds []string
		for _, e := range h.takeEvents() {
			require.NotContains(t, strings.ToLower(e.Text), "proxy")
			kinds = append(kinds, e.Event)
		}
		require.Equal(t, []string{"failover", "unhealthy", "healthy"}, kinds)
	})
}

func TestProxy_IsNotBlamedForOutage(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		primary, _ := s.Roles()
		s.Admin.PauseFailover(true)
		s.Nodes.Crash(primary)
		time.Sleep(2 * proxyFaultDelay)
		require.Empty(t, s.Findings(diagnose.ProxyDown))

		s.Nodes.Start(primary)
		s.Admin.PauseFailover(false)
		s.AwaitNoProblem()
	})
}

func TestProxy_RejectsRequestsOnClone(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		clone := s.startOn("staging", "app2", "boot of the clone")
		const rejection = "this login works only on the machine of app2"
		require.Contains(t, clone.Redis().Do("FLUSHALL"), rejection)
		put := clone.App.Send(http.MethodPut, clone.Host+":7379/v1/kv/k", "v", "Authorization", "Bearer "+framework.ProxyPassword)
		require.Contains(t, string(put.Body), rejection)

		// The silence of that node proves nothing to the clone, and the original's needs no response from its node.
		s.Nodes.Stop("app2")
		time.Sleep(proxyFaultDelay)
		require.Contains(t, clone.Redis().Do("FLUSHALL"), rejection)
		s.stop("app2")
		s.start("app2")
		require.Equal(t, "OK", s.running["app2"].Redis().Do("SET", "k", "v"))
	})
}

// The provider has shut the original down for the snapshot, and the clone has kept its machine ID.
func TestProxy_StopsServingOnCloneOnceOriginalReturns(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		s.Nodes.Stop("app2")
		s.stop("app2")
		s.start("app2")
		clone := s.startOn("staging", "app2", "boot of the clone").Redis()
		require.Equal(t, "OK", s.running["app2"].Redis().Do("SET", "order", "paid"))
		require.Equal(t, "paid", clone.Do("GET", "order"))

		time.Sleep(time.Minute)
		s.Nodes.Start("app2")
		time.Sleep(3 * time.Second)
		require.Contains(t, clone.Do("FLUSHALL"), "this login works only on the machine of app2")
		require.Equal(t, "paid", s.running["app2"].Redis().Do("GET", "order"))
	})
}

func TestProxy_RecognizesCloneByMachineID(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		s.logins["own"] = s.Admin.LoginFile("staging", "shop")
		disk := t.TempDir()
		boot := func(host, login, bootID, machineID string) string {
			p := s.startOn(host, login, bootID, func(o *proxy.Options) {
				o.StateDir = disk
				o.Supervisor.MachineID = machineID
			})
			defer func() { require.NoError(t, p.Process.Stop()) }()
			return p.Redis().Do("SET", "k", "v")
		}
		original := framework.ProxyHostOf("app2")
		s.stop("app2")
		require.Equal(t, "OK", boot(original, "app2", "boot of app2", "original"))

		s.Nodes.Stop("app2")
		require.Equal(t, "OK", boot(original, "app2", "next boot", "original"))
		require.Contains(t, boot("staging", "app2", "boot of the clone", "new"), "this login works only on the machine of app2")

		require.Equal(t, "OK", boot("staging", "own", "boot of the clone", "new"))
	})
}

// The machine of app1 was built from a snapshot of app2, so its proxy has the login of app2.
func TestProxy_ServesOnceItsMachineIsMember(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		s.stop("app1")
		s.Nodes.Stop("app1")
		time.Sleep(proxyFaultDelay)
		copied := s.startOn(framework.ProxyHostOf("app1"), "app2", "boot of app1")
		rejection := copied.Redis().Do("SET", "k", "v")
		require.Contains(t, rejection, "this login works only on the machine of app2")
		require.NotContains(t, rejection, "leave")

		s.Nodes.Start("app1")
		time.Sleep(10 * time.Second)
		require.Equal(t, "OK", copied.Redis().Do("SET", "k", "v"))
	})
}

func TestProxy_CachesReadsBehindNAT(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		requireHits := func(value string) {
			require.Equal(t, "OK", s.running["app1"].Redis().Do("SET", "k", value))
			for node, p := range s.running {
				before, client := p.CacheHits(), p.Redis()
				for range 50 {
					require.Equal(t, value, client.Do("GET", "k"))
					time.Sleep(time.Millisecond)
				}
				require.Greater(t, p.CacheHits(), before, node)
			}
		}
		requireHits("before")

		primary, standby := s.Roles()
		s.Nodes.Crash(primary)
		s.WaitInSync(standby)
		s.Nodes.Start(primary)
		s.AwaitNoProblem()
		time.Sleep(framework.SettleDelay)
		requireHits("after")
	})
}

func TestProxy_AdvisesRestoreOfDeletedMap(t *testing.T) {
	withProxyServices(t, func(t *testing.T, s *proxyServices, _ *webhook) {
		b := s.Clients.Backup()
		file, _ := b.MustSave("shop")
		s.Admin.DeleteMap("shop")
		time.Sleep(proxyFaultDelay)
		require.Len(t, s.Findings(diagnose.ProxyDown), 2)
		require.Equal(t, "understudy backup restore BACKUP --map shop", s.Findings(diagnose.ProxyDown)[0].Command)

		b.MustRestore(file, backup.Target{Map: "shop"})
		time.Sleep(proxyFaultDelay)
		require.Empty(t, s.Findings(diagnose.ProxyDown))
	})
}
