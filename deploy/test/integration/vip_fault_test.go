package integration

import (
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// setFault sets a host's VIP fault, or clears it if fault is empty.
func (v vipCluster) setFault(host string, fault vipFault) {
	v.lan.withLock(func() { v.lan.kernels[host].fault = fault })
}

// isReachable reports whether a new client is served at the VIP.
func (v vipCluster) isReachable() bool {
	return v.client("").sendWithin(500*time.Millisecond, http.MethodPut, vipAddress+"/v1/kv/k", "v").code() == ""
}

// statusText returns the headline and the problems of the status.
func (v vipCluster) statusText() string {
	view := uiserver.NewStatus(monitorName, v.http.cluster(), uiserver.AllPermissions())
	return strings.Join(append([]string{view.Summary}, view.Problems...), "\n")
}

func TestVIP_PrimaryHandsOverIfUnusable(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, fault := range testsize.Choose([]vipFault{noCarrier}, []vipFault{noCarrier, noPermission, noAnnounce}) {
		withVIP(t, twoNodes(), func(t *testing.T, v vipCluster) {
			if fault == noAnnounce {
				time.Sleep(6 * time.Second) // After this, only a few renewals are announced.
			}
			primary, standby := v.roles()
			v.setFault(primary, fault)
			v.eventually("the status reports the fault", func() bool { return len(v.problems()) > 0 })
			time.Sleep(2500 * time.Millisecond)
			require.Contains(t, v.statusText(), "but clients cannot reach the virtual IP 10.0.0.100.\n"+primary+" cannot use")
			require.Contains(t, v.statusText(), string(fault))
			time.Sleep(time.Second)
			require.True(t, v.isReachable())
			require.Equal(t, standby, v.holder())
			v.requireMetric(monitorAddress, `understudy_failovers_total{reason="primary-vip-failed",result="complete"} 1`)
			if fault != noAnnounce { // That fault is detectable only on the holder.
				require.Contains(t, v.statusText(), primary+" would take over without the virtual IP")
			}

			v.setFault(primary, "")
			v.eventually("all problems are cleared", func() bool { return len(v.problems()) == 0 })
			v.crashFirstMonitor()
			v.startFirstMonitor()
			v.setFault(standby, noCarrier)
			time.Sleep(6 * time.Second)
			require.Equal(t, standby, v.mapStatus().Primary, "a restarted monitor should remember the last switchover")
			require.Contains(t, v.statusText(), "can take ten minutes after another fault")
			v.switchover()
			require.Equal(t, primary, v.holder())
		})
	}
}

func TestVIP_BriefCarrierLossCausesNoMove(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withVIP(t, twoNodes(), func(_ *testing.T, v vipCluster) {
		primary, _ := v.roles()
		for range 4 {
			v.setFault(primary, noCarrier)
			v.requireHolder(primary, 2750*time.Millisecond)
			v.setFault(primary, "")
			v.requireHolder(primary, 500*time.Millisecond)
		}
	})
}

func TestVIP_StatusReportsStandbyFault(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withVIP(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, v vipCluster) {
		primary, standby := v.roles()
		inDoubt := standby + " gets no response at the virtual IP 10.0.0.100 on " + primary
		for _, test := range []struct {
			host     string
			fault    vipFault
			wantText string
		}{
			{primary, filtered, inDoubt},
			{standby, filtered, inDoubt},
			{standby, noCarrier, standby + " would take over without the virtual IP"},
		} {
			v.setFault(test.host, test.fault)
			v.requireHolder(primary, 8*time.Second)
			require.Contains(t, v.statusText(), test.wantText)
			require.Len(t, v.findings(diagnose.VIPUnusable), 1)
			require.Equal(t, v.problems(), diagnose.Check(v.statusAt(standby), time.Now()).Problems())
			v.requireMetric(monitorAddress, "understudy_vip_at_risk 1")
			v.setFault(test.host, "")
			v.eventually("all problems are cleared", func() bool { return len(v.problems()) == 0 })
			v.requireMetric(monitorAddress, "understudy_vip_at_risk 0")
		}
	})
}

// After random VIP faults, the status must correctly predict whether the VIP is reachable, both now and after the
// primary crashes.
func TestVIP_StatusPredictsReachability(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for seed := range uint64(3) {
		withVIP(t, threeNodes(), func(t *testing.T, v vipCluster) {
			rng := rand.New(rand.NewPCG(seed, 0))
			for range 4 {
				before, faults := v.mapStatus(), map[string]vipFault{}
				for _, name := range v.nodeNames() {
					faults[name] = []vipFault{"", "", "", noCarrier, noCarrier, filtered}[rng.IntN(6)]
					v.setFault(name, faults[name])
				}
				time.Sleep(10 * time.Second)
				now := v.allMaps()[protocol.DefaultMapName]
				if faults[before.Primary] != noCarrier {
					require.Equal(t, before.Epoch, now.Epoch, "unnecessary primary change: %v", faults)
				}
				require.LessOrEqual(t, now.Epoch, before.Epoch+1, "%v", faults)
				risk := strings.Join(v.findings(diagnose.VIPDown, diagnose.VIPAtRisk).Problems(), "")
				lost := len(v.findings(diagnose.VIPDown)) > 0
				require.Equal(t, faults[now.Primary] == noCarrier, lost, "%v", faults)
				require.True(t, v.isReachable() || risk != "", "%v: %s", faults, v.statusText())

				v.crash(now.Primary)
				time.Sleep(2 * time.Second)
				require.Equal(t, now.Failover.Candidate, v.mapStatus().Primary, "%v", faults)
				require.True(t, v.isReachable() || risk != "", "the VIP is unreachable after the failover: %v", faults)
				v.heal()
				v.waitReplicas()
			}
		})
	}
}
