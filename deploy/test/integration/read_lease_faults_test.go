package integration

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// requireLinearizableDuring injects fault while both replicas serve leased reads, and then heals it. The clock rates of
// the replicas are 10 % apart.
func (p *proxiedPair) requireLinearizableDuring(fault func(*proxiedPair)) {
	drift := []float64{-0.05, 0.05}[rand.IntN(2)]
	p.clock(p.primary).setDrift(drift)
	p.clock(p.standby).setDrift(-drift)

	load := p.startLeasedLoad(2 * time.Millisecond)
	time.Sleep(100*time.Millisecond + rand.N(50*time.Millisecond))
	require.Positive(p.t, p.leasedReads(p.primary))
	require.Positive(p.t, p.leasedReads(p.standby))

	fault(p)
	time.Sleep(800 * time.Millisecond)

	p.healLinks()
	p.revive(p.primary)
	p.revive(p.standby)
	time.Sleep(500 * time.Millisecond)

	load.stop()
	require.Empty(p.t, load.violations, "drift of the primary: %v", drift)
	require.Empty(p.t, load.failures)
}

func (p *proxiedPair) requestSwitchover() { p.mustAdmin(http.MethodPost, "/v1/switchover", "") }

// requestFailover replaces the primary without waiting for a timeout, while its read lease is still valid.
func (p *proxiedPair) requestFailover() { p.mustAdmin(http.MethodPost, "/v1/failover", "") }

// evictStandby does the same for the standby.
func (p *proxiedPair) evictStandby() {
	p.setMaintenance(p.standby, true)
	time.Sleep(200 * time.Millisecond)
	p.setMaintenance(p.standby, false)
}

// replicaFaults returns faults that can strike either replica.
func replicaFaults() map[string]func(p *proxiedPair, victim, partner string) {
	return map[string]func(p *proxiedPair, victim, partner string){
		"crash":             func(p *proxiedPair, victim, _ string) { p.crash(victim) },
		"power loss":        func(p *proxiedPair, victim, _ string) { p.powerOff(victim) },
		"shutdown":          func(p *proxiedPair, victim, _ string) { p.terminate(victim) },
		"freeze":            func(p *proxiedPair, victim, _ string) { p.freeze(victim) },
		"isolation":         func(p *proxiedPair, victim, _ string) { p.isolateMachine(victim) },
		"one-way partition": func(p *proxiedPair, victim, partner string) { p.net.Cut(victim, partner) },
		"slow link": func(p *proxiedPair, victim, partner string) {
			p.net.SetLink(victim, partner, memnet.Link{Delay: 5 * time.Millisecond, Jitter: 25 * time.Millisecond})
		},
		"stalled disk": func(p *proxiedPair, victim, _ string) {
			time.AfterFunc(700*time.Millisecond, p.nodes[victim].disk.Stall("journal sync"))
		},
		"lost disk": func(p *proxiedPair, victim, _ string) {
			p.crash(victim)
			p.wipe(victim)
			p.start(victim)
		},
		"older disk": func(p *proxiedPair, victim, _ string) {
			old := p.nodes[victim].mem.Copy()
			time.Sleep(100 * time.Millisecond)
			p.crash(victim)
			p.restore(victim, old)
			p.start(victim)
		},
		"restart while the partner is isolated": func(p *proxiedPair, victim, partner string) {
			p.isolateMachine(partner)
			p.crash(victim)
			p.start(victim)
		},
		"clone": func(p *proxiedPair, victim, _ string) {
			p.startClone(victim, victim, otherHost)
			time.Sleep(200 * time.Millisecond)
			p.isolateMachine(victim)
		},
	}
}

func TestReadLease_IsLinearizableWhenReplicaFails(t *testing.T) {
	t.Parallel()
	for name, fault := range replicaFaults() {
		t.Run(name, func(t *testing.T) {
			if name != "isolation" {
				testsize.FullOnly(t)
			}
			forEachReplica(t, pairOptions{}, func(_ *testing.T, p *proxiedPair, victim, partner string) {
				p.requireLinearizableDuring(func(p *proxiedPair) { fault(p, victim, partner) })
			})
		})
	}
}

// reconfigurations returns changes of the map's configuration. Most happen without the knowledge of a lease holder.
func reconfigurations() map[string]func(*proxiedPair) {
	return map[string]func(*proxiedPair){
		"switchover": (*proxiedPair).requestSwitchover,
		"failover":   (*proxiedPair).requestFailover,
		"failover from an isolated primary": func(p *proxiedPair) {
			p.isolateMachine(p.primary)
			p.requestFailover()
		},
		"eviction of an isolated standby": func(p *proxiedPair) {
			p.isolateMachine(p.standby)
			p.evictStandby()
		},
		"eviction with a grant in flight": func(p *proxiedPair) {
			p.partitionMachineFrom(p.standby, monitorName)
			p.net.SetLink(p.primary, p.standby, memnet.Link{Delay: 40 * time.Millisecond})
			p.evictStandby()
		},
		"forced rebuild": func(p *proxiedPair) {
			p.partitionMachineFrom(p.primary, monitorName)
			p.loseRegistry()
			p.isolateMachine(p.primary)
			p.mustRebuild(p.standby, true)
		},
	}
}

func TestReadLease_IsLinearizableDuringReconfiguration(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	changes := reconfigurations()
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		run(name, func(t *testing.T) {
			if name == "forced rebuild" {
				testsize.FullOnly(t)
			}
			withProxiedPair(t, pairOptions{}, func(_ *testing.T, p *proxiedPair) {
				p.requireLinearizableDuring(changes[name])
			})
		})
	}
}

// A third member joins without the standby's knowledge. It is promoted while the former pair can still exchange grants.
func TestReadLease_IsLinearizableWithThirdMember(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withProxiedPair(t, pairOptions{clusterOptions: threeNodes()}, func(t *testing.T, p *proxiedPair) {
		third := p.mapStatus().Spares[0]
		p.requireLinearizableDuring(func(p *proxiedPair) {
			p.partitionMachineFrom(p.standby, monitorName)
			p.mustAdmin(http.MethodPatch, "/v1/config", `{"replication_factor":3}`)
			p.eventually("the third member is in sync", func() bool { return slices.Contains(p.standbys(), third) })

			p.partitionMachineFrom(p.primary, monitorName, third, proxyHostOf(third))
			p.partitionMachineFrom(p.standby, third, proxyHostOf(third))
			p.eventually("the third member is promoted", func() bool { return p.mapStatus().Primary == third })
		})
	})
}

func TestReadLease_IsLinearizableWithWitness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := pairOptions{clusterOptions: twoMachines()}
	forEachReplica(t, o, func(_ *testing.T, p *proxiedPair, victim, partner string) {
		p.requireLinearizableDuring(func(p *proxiedPair) {
			p.partitionMachines()
			p.partitionFromBucket(machineHosting(victim))
			p.isolateMachine(victim)
			p.eventually("the partner serves alone", func() bool {
				return p.http.put(address(partner), "probe", "1").code() == ""
			})
		})
	})
}

// An asynchronous standby neither prevents read leases nor serves leased reads to the proxy on its machine.
func TestReadLease_IsLinearizableWithAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := pairOptions{clusterOptions: withAsyncStandbys(true)}
	forEachReplica(t, o, func(t *testing.T, p *proxiedPair, victim, _ string) {
		p.addAsyncStandby(asyncName, wanLink)
		p.waitAsyncCaughtUp(asyncName)
		p.proxies[asyncName] = p.startProxyNear(asyncName, proxyHostOf(asyncName), "default")

		p.requireLinearizableDuring(func(p *proxiedPair) { p.isolateMachine(victim) })
		require.Zero(t, p.leasedReads(asyncName))
	})
}

// An operator wrongly confirms that both replicas have stopped. They cannot reach each other, so as without read leases,
// neither may serve the abandoned history.
func TestReadLease_EndsBeforeForcedFailoverToAsyncStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := pairOptions{clusterOptions: withAsyncStandbys(false)}
	forEachReplica(t, o, func(t *testing.T, p *proxiedPair, here, there string) {
		p.addAsyncStandby(asyncName, wanLink)
		p.waitAsyncCaughtUp(asyncName)
		c := p.redisAt(here)
		p.acquireReadLease(c)
		p.isolateMachine(here)
		p.isolateMachine(there)

		force := fmt.Sprintf(`{"to":%q,"force":true,"reason":"test","confirm_stopped":true}`, asyncName)
		p.eventually("the failover is accepted", func() bool {
			return p.admin(http.MethodPost, "/v1/failover", force).code() == ""
		})
		p.mustPut("present", "2")

		time.AfterFunc(100*time.Millisecond, func() { p.net.HealBoth(proxyHostOf(here), monitorName) })
		require.Equal(t, "2", c.do("GET", "present"))
	})
}

// These are the random faults of [TestChaos]. They overlap, so commands may fail.
func TestReadLease_IsLinearizableUnderChaos(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, o clusterOptions) {
		o.nodes = 2 + int(seed%2)
		withProxiedPair(t, pairOptions{clusterOptions: o}, func(t *testing.T, p *proxiedPair) {
			load := p.startLeasedLoad(5 * time.Millisecond)
			time.Sleep(200 * time.Millisecond)
			require.Positive(t, p.leasedReads(p.primary))
			require.Positive(t, p.leasedReads(p.standby))

			injector := newChaos(p.cluster, seed)
			injector.backup = p.nodes[injector.victim].mem.Copy()
			for range 12 {
				injector.injectFault()
				time.Sleep(time.Duration(injector.rng.IntN(500)) * time.Millisecond)
			}
			injector.healAll()
			time.Sleep(time.Second)

			load.stop()
			require.Empty(t, load.violations)
		})
	})
}

// A clone takes over the standby's address, so the primary can commit with it under the same configuration.
func TestReadLease_DelaysCloneAtSameAddress(t *testing.T) {
	t.Parallel()
	withProxiedPair(t, pairOptions{}, func(t *testing.T, p *proxiedPair) {
		writer, reader := p.redisAt(p.primary), p.redisAt(p.standby)
		writer.do("SET", "k", "old")
		p.acquireReadLease(reader)

		p.net.CutBoth(otherHost, p.primary)
		p.net.CutBoth(p.standby, monitorName)
		p.net.Alias(address(p.standby), address(otherHost))
		p.http.aliases = map[string]string{address(otherHost): address(p.standby)}
		p.startClone(p.standby, p.standby, otherHost)
		time.Sleep(450 * time.Millisecond)

		p.acquireReadLease(reader)
		p.net.CutBoth(p.primary, p.standby)
		p.net.HealBoth(otherHost, p.primary)
		require.Equal(t, "OK", writer.do("SET", "k", "new"))
		require.Equal(t, "new", reader.do("GET", "k"))

		p.crashExtraNode(otherHost)
		p.net.Alias(address(p.standby), address(p.standby))
	})
}

// The standby cannot learn of the revocation from the monitor, so the primary must stop granting it read leases.
func TestReadLease_RevocationIsPrompt(t *testing.T) {
	t.Parallel()
	withProxiedPair(t, pairOptions{clusterOptions: clusterOptions{secret: true}}, func(t *testing.T, p *proxiedPair) {
		c := p.redisAt(p.standby)
		p.partitionMachineFrom(p.standby, monitorName)
		time.Sleep(time.Second)
		p.acquireReadLease(c)

		p.mustAdmin(http.MethodDelete, "/v1/users/shop", "")
		revoked := time.Now()
		var lastRead time.Duration
		for c.do("GET", "present") == "1" {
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
	forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, holder, partner string) {
		reader, writer := p.redisAt(holder), p.redisAt(partner)
		p.setLink(partner, monitorName, memnet.Link{})
		p.acquireReadLease(reader)

		p.isolateMachine(holder)
		if holder == p.primary {
			p.requestFailover()
		} else {
			p.setMaintenance(holder, true)
		}
		require.Equal(t, "OK", writer.do("SET", "present", "2"))

		time.AfterFunc(5*time.Millisecond, p.net.HealAll)
		require.Equal(t, "2", reader.do("GET", "present"))
	})
}
