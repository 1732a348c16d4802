package redis

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// replicaFaults returns faults that can strike either replica.
func replicaFaults() map[string]func(p *framework.ProxiedPair, victim, partner string) {
	return map[string]func(p *framework.ProxiedPair, victim, partner string){
		"crash":             func(p *framework.ProxiedPair, victim, _ string) { p.Nodes.Crash(victim) },
		"power loss":        func(p *framework.ProxiedPair, victim, _ string) { p.Nodes.PowerOff(victim) },
		"shutdown":          func(p *framework.ProxiedPair, victim, _ string) { p.Terminate(victim) },
		"freeze":            func(p *framework.ProxiedPair, victim, _ string) { p.Freeze(victim) },
		"isolation":         func(p *framework.ProxiedPair, victim, _ string) { p.IsolateMachine(victim) },
		"one-way partition": func(p *framework.ProxiedPair, victim, partner string) { p.Net.Cut(victim, partner) },
		"slow link": func(p *framework.ProxiedPair, victim, partner string) {
			p.Net.SetLink(victim, partner, memnet.Link{Delay: 5 * time.Millisecond, Jitter: 25 * time.Millisecond})
		},
		"stalled disk": func(p *framework.ProxiedPair, victim, _ string) {
			time.AfterFunc(700*time.Millisecond, p.Nodes.ByName[victim].Disk.Stall("journal sync"))
		},
		"lost disk": func(p *framework.ProxiedPair, victim, _ string) {
			p.Nodes.Crash(victim)
			p.Nodes.Wipe(victim)
			p.Nodes.Start(victim)
		},
		"older disk": func(p *framework.ProxiedPair, victim, _ string) {
			old := p.Nodes.ByName[victim].Mem.Copy()
			time.Sleep(100 * time.Millisecond)
			p.Nodes.Crash(victim)
			p.Nodes.Restore(victim, old)
			p.Nodes.Start(victim)
		},
		"restart while the partner is isolated": func(p *framework.ProxiedPair, victim, partner string) {
			p.IsolateMachine(partner)
			p.Nodes.Crash(victim)
			p.Nodes.Start(victim)
		},
		"clone": func(p *framework.ProxiedPair, victim, _ string) {
			p.Nodes.StartClone(victim, victim, framework.OtherHost)
			time.Sleep(200 * time.Millisecond)
			p.IsolateMachine(victim)
		},
	}
}

func TestReadLease_IsLinearizableWhenReplicaFails(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, fault := range replicaFaults() {
		t.Run(name, func(t *testing.T) {
			if name != "isolation" {
				testsize.FullOnly(t)
			}
			forEachReplica(t, framework.PairOptions{}, func(_ *testing.T, p *framework.ProxiedPair, victim, partner string) {
				p.RequireLinearizableDuring(func(p *framework.ProxiedPair) { fault(p, victim, partner) })
			})
		})
	}
}

// reconfigurations returns changes of the map's configuration. Most happen without the knowledge of a lease holder.
func reconfigurations() map[string]func(*framework.ProxiedPair) {
	return map[string]func(*framework.ProxiedPair){
		"switchover": (*framework.ProxiedPair).RequestSwitchover,
		"failover":   (*framework.ProxiedPair).RequestFailover,
		"failover from an isolated primary": func(p *framework.ProxiedPair) {
			p.IsolateMachine(p.Primary)
			p.RequestFailover()
		},
		"eviction of an isolated standby": func(p *framework.ProxiedPair) {
			p.IsolateMachine(p.Standby)
			p.EvictStandby()
		},
		"eviction with a grant in flight": func(p *framework.ProxiedPair) {
			p.PartitionMachineFrom(p.Standby, framework.MonitorName)
			p.Net.SetLink(p.Primary, p.Standby, memnet.Link{Delay: 40 * time.Millisecond})
			p.EvictStandby()
		},
		"forced rebuild": func(p *framework.ProxiedPair) {
			p.PartitionMachineFrom(p.Primary, framework.MonitorName)
			p.Monitors.LoseRegistry()
			p.IsolateMachine(p.Primary)
			p.Admin.MustRebuild(p.Standby, true)
		},
	}
}

func TestReadLease_IsLinearizableDuringReconfiguration(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	changes := reconfigurations()
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		run(name, func(t *testing.T) {
			if name == "forced rebuild" {
				testsize.FullOnly(t)
			}
			framework.WithProxiedPair(t, framework.PairOptions{}, func(_ *testing.T, p *framework.ProxiedPair) {
				p.RequireLinearizableDuring(changes[name])
			})
		})
	}
}

// A third member joins without the standby's knowledge. It is promoted while the former pair can still exchange grants.
func TestReadLease_IsLinearizableWithThirdMember(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{Options: framework.ThreeNodes()}, func(t *testing.T, p *framework.ProxiedPair) {
		third := p.MapStatus().Spares[0]
		p.RequireLinearizableDuring(func(p *framework.ProxiedPair) {
			p.PartitionMachineFrom(p.Standby, framework.MonitorName)
			p.Admin.MustSend(http.MethodPatch, "/v1/config", `{"replication_factor":3}`)
			p.Eventually("the third member is in sync", func() bool { return slices.Contains(p.Standbys(), third) })

			p.PartitionMachineFrom(p.Primary, framework.MonitorName, third, framework.ProxyHostOf(third))
			p.PartitionMachineFrom(p.Standby, third, framework.ProxyHostOf(third))
			p.Eventually("the third member is promoted", func() bool { return p.MapStatus().Primary == third })
		})
	})
}

func TestReadLease_IsLinearizableWithWitness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.PairOptions{Options: framework.TwoMachines()}
	forEachReplica(t, o, func(_ *testing.T, p *framework.ProxiedPair, victim, partner string) {
		p.RequireLinearizableDuring(func(p *framework.ProxiedPair) {
			p.Machines.Partition()
			p.Machines.PartitionFromBucket(framework.MachineHosting(victim))
			p.IsolateMachine(victim)
			p.Eventually("the partner serves alone", func() bool {
				return p.HTTP.Put(framework.NodeAt(partner), "probe", "1").Code() == ""
			})
		})
	})
}

// An asynchronous standby neither prevents read leases nor serves leased reads to the proxy on its machine.
func TestReadLease_IsLinearizableWithAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.PairOptions{Options: framework.WithAsyncStandbys(true)}
	forEachReplica(t, o, func(t *testing.T, p *framework.ProxiedPair, victim, _ string) {
		p.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		p.WaitAsyncCaughtUp(framework.AsyncName)
		p.Proxies[framework.AsyncName] = p.StartProxyNear(framework.AsyncName, framework.ProxyHostOf(framework.AsyncName), "default")

		p.RequireLinearizableDuring(func(p *framework.ProxiedPair) { p.IsolateMachine(victim) })
		require.Zero(t, p.LeasedReads(framework.AsyncName))
	})
}

// An operator wrongly confirms that both replicas have stopped. They cannot reach each other, so as without read leases,
// neither may serve the abandoned history.
func TestReadLease_EndsBeforeForcedFailoverToAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.PairOptions{Options: framework.WithAsyncStandbys(false)}
	forEachReplica(t, o, func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		p.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		p.WaitAsyncCaughtUp(framework.AsyncName)
		c := p.RedisAt(here)
		p.AcquireReadLease(c)
		p.IsolateMachine(here)
		p.IsolateMachine(there)

		force := fmt.Sprintf(`{"to":%q,"force":true,"reason":"test","confirm_stopped":true}`, framework.AsyncName)
		p.Eventually("the failover is accepted", func() bool {
			return p.Admin.Send(http.MethodPost, "/v1/failover", force).Code() == ""
		})
		p.Clients.MustPut("present", "2")

		time.AfterFunc(100*time.Millisecond, func() { p.Net.HealBoth(framework.ProxyHostOf(here), framework.MonitorName) })
		require.Equal(t, "2", c.Do("GET", "present"))
	})
}

// A clone takes over the standby's address, so the primary can commit with it under the same configuration.
func TestReadLease_DelaysCloneAtSameAddress(t *testing.T) {
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair) {
		writer, reader := p.RedisAt(p.Primary), p.RedisAt(p.Standby)
		writer.Do("SET", "k", "old")
		p.AcquireReadLease(reader)

		p.Net.CutBoth(framework.OtherHost, p.Primary)
		p.Net.CutBoth(p.Standby, framework.MonitorName)
		p.Net.Alias(framework.NodeAt(p.Standby), framework.NodeAt(framework.OtherHost))
		p.HTTP.Aliases = map[string]string{framework.NodeAt(framework.OtherHost): framework.NodeAt(p.Standby)}
		p.Nodes.StartClone(p.Standby, p.Standby, framework.OtherHost)
		time.Sleep(450 * time.Millisecond)

		p.AcquireReadLease(reader)
		p.Net.CutBoth(p.Primary, p.Standby)
		p.Net.HealBoth(framework.OtherHost, p.Primary)
		require.Equal(t, "OK", writer.Do("SET", "k", "new"))
		require.Equal(t, "new", reader.Do("GET", "k"))

		p.Nodes.CrashExtra(framework.OtherHost)
		p.Net.Alias(framework.NodeAt(p.Standby), framework.NodeAt(p.Standby))
	})
}

// The standby cannot learn of the revocation from the monitor, so the primary must stop granting it read leases.
func TestReadLease_RevocationIsPrompt(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{Secret: true}, func(t *testing.T, p *framework.ProxiedPair) {
		c := p.RedisAt(p.Standby)
		p.PartitionMachineFrom(p.Standby, framework.MonitorName)
		time.Sleep(time.Second)
		p.AcquireReadLease(c)

		p.Admin.MustSend(http.MethodDelete, "/v1/users/shop", "")
		revoked := time.Now()
		var lastRead time.Duration
		for c.Do("GET", "present") == "1" {
			lastRead = time.Since(revoked)
			require.Less(t, lastRead, 200*time.Millisecond)
			time.Sleep(time.Millisecond)
		}
		t.Logf("last read %s after the revocation", lastRead)
	})
}

// The holder is removed, and its partner writes, as early as possible. A random load seldom hits this window.
func TestReadLease_DelaysRemovalOfHolder(t *testing.T) {
	t.Parallel()
	forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, holder, partner string) {
		reader, writer := p.RedisAt(holder), p.RedisAt(partner)
		p.Network.SetLink(partner, framework.MonitorName, memnet.Link{})
		p.AcquireReadLease(reader)

		p.IsolateMachine(holder)
		if holder == p.Primary {
			p.RequestFailover()
		} else {
			p.Admin.SetMaintenance(holder, true)
		}
		require.Equal(t, "OK", writer.Do("SET", "present", "2"))

		time.AfterFunc(5*time.Millisecond, p.Net.HealAll)
		require.Equal(t, "2", reader.Do("GET", "present"))
	})
}
