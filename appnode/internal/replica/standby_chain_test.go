package replica

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/appnode/replication"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/httpx"
)

// withChain runs test with primary a and a chain of standbys, the first of which streams from a.
func withChain(t *testing.T, standbys int, test func(t *testing.T, f *fixture, a *member, chain []*member)) {
	t.Helper()
	names := []string{"a", "b", "c", "d", "e", "f", "g", "h", "i"}[:standbys+1]
	withFixture(t, names, func(t *testing.T, f *fixture) {
		f.registry.settings.Topology = protocol.Chain
		f.registry.promote("a")
		f.registry.waitInSync(names...)
		chain := f.chainOrder()
		f.waitChained(chain...)
		f.settle()
		test(t, f, f.member("a"), chain)
	})
}

// chainOrder returns the running standbys in chain order.
func (f *fixture) chainOrder() []*member {
	var chain []*member
	for _, m := range f.members {
		if m.replica != nil && f.registry.config().Primary.UUID != m.dir.UUID() {
			chain = append(chain, m)
		}
	}
	slices.SortFunc(chain, func(x, y *member) int { return strings.Compare(string(x.dir.UUID()), string(y.dir.UUID())) })
	return chain
}

// waitChained waits until each standby streams from its predecessor, and the first from the primary.
func (f *fixture) waitChained(chain ...*member) {
	f.t.Helper()
	f.eventually("the chain has formed", func() bool {
		upstream := f.registry.config().Primary.UUID
		for _, m := range chain {
			if m.replica.Status().Upstream != upstream {
				return false
			}
			upstream = m.dir.UUID()
		}
		return true
	})
}

func TestChain_RelaysRecords(t *testing.T) {
	for _, standbys := range []int{2, 4, 8} {
		t.Run(fmt.Sprint(standbys), func(t *testing.T) {
			withChain(t, standbys, func(t *testing.T, f *fixture, a *member, chain []*member) {
				before, proposalCount := testutil.ToFloat64(a.replica.opts.Metrics.streamedBytes), len(f.registry.proposals)
				value := strings.Repeat("v", 10<<10)
				for i := range 20 {
					out := a.write(fmt.Sprintf("k-%d", i), value)
					require.Equal(t, standbys+1, out.Replicas, "each replica acknowledges directly")
				}
				sent := testutil.ToFloat64(a.replica.opts.Metrics.streamedBytes) - before
				require.Less(t, sent, 20*1.2*float64(len(value)), "the primary sends each record once")
				for _, m := range chain[:standbys-1] {
					require.Greater(t, testutil.ToFloat64(m.replica.opts.Metrics.relayedBytes), 20.*float64(len(value)), m.name)
				}
				f.requireSameState(append(chain, a)...)
				last := chain[standbys-1]
				a.write("k", "new")
				require.Equal(t, readResult{value: "new"}, <-last.readAsync("k"), "the last standby must serve reads")
				require.Len(t, f.registry.proposals, proposalCount, "no standby was removed as slow")
			})
		})
	}
}

// Standbys stay in sync while switching to a chain: the primary proposes no change after the initial additions.
func TestChain_TopologyChangeKeepsStandbysInSync(t *testing.T) {
	withFixture(t, []string{"a", "b", "c", "d"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c", "d")
		a, proposalCount := f.member("a"), len(f.registry.proposals)
		for _, topology := range []string{protocol.Chain, protocol.Star, protocol.Chain} {
			f.registry.settings.Topology = topology
			f.registry.broadcast()
			for i := range 300 {
				a.write(fmt.Sprintf("k-%d", i), topology)
				time.Sleep(10 * time.Millisecond)
			}
			if topology == protocol.Chain {
				f.waitChained(f.chainOrder()...)
			} else {
				for _, m := range f.chainOrder() {
					require.Equal(t, a.dir.UUID(), m.replica.Status().Upstream, m.name)
				}
			}
		}
		require.Len(t, f.registry.proposals, proposalCount)
		f.requireSameState(f.members...)
	})
}

// A standby's disk stalls for longer than the reconnect timeout. Its old connection stays open until the disk responds,
// so the primary does not remove it.
func TestChain_SwitchWaitsForSlowDisk(t *testing.T) {
	withFixture(t, []string{"a", "b", "c"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c")
		f.registry.settings.Topology = protocol.Chain
		f.registry.broadcast()
		a, chain, proposalCount := f.member("a"), f.chainOrder(), len(f.registry.proposals)
		time.Sleep(minChainDelay - 20*time.Millisecond)
		release := stall(t, chain[1], "journal sync")
		done := a.sendAsync(put("k", "v"))
		time.Sleep(20*time.Millisecond + 3*replication.DefaultLimits().ReconnectTimeout)
		release()
		require.NoError(t, (<-done).err)
		f.waitChained(chain...)
		require.Len(t, f.registry.proposals, proposalCount, "it stays in sync")
		f.requireSameState(f.members...)
	})
}

// The old connection also stays open while the upstream is slow to reach. The primary learns of the switch from the new
// one.
func TestChain_SwitchWaitsForDistantUpstream(t *testing.T) {
	withFixture(t, []string{"a", "b", "c"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c")
		chain, proposalCount := f.chainOrder(), len(f.registry.proposals)
		f.net.SetLink(chain[1].name, chain[0].name, memnet.Link{Delay: 2 * replication.DefaultLimits().ReconnectTimeout})
		f.registry.settings.Topology = protocol.Chain
		f.registry.broadcast()
		f.waitChained(chain...)
		f.net.HealAll()
		f.member("a").write("k", "v")
		time.Sleep(time.Second)
		require.Len(t, f.registry.proposals, proposalCount, "it stays in sync")
	})
}

// A standby that learns of a topology change first keeps relaying to its downstream standbys.
func TestChain_RelaysAfterLocalSwitchToStar(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		star := f.registry.settings
		star.Topology = protocol.Star
		chain[0].replica.SetSettings(star)
		for range 3 {
			out := <-a.sendAsync(put("k", "v"))
			require.NoError(t, out.err)
			require.Less(t, out.latency, 50*time.Millisecond)
		}
		require.Equal(t, chain[0].dir.UUID(), chain[1].replica.Status().Upstream)
	})
}

func TestChain_SurvivesRelayCrash(t *testing.T) {
	withChain(t, 3, func(t *testing.T, f *fixture, a *member, chain []*member) {
		proposalCount := len(f.registry.proposals)
		chain[0].crash()
		out := <-a.sendAsync(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, 150*time.Millisecond)
		f.registry.waitInSync("a", chain[1].name, chain[2].name)
		for _, c := range f.registry.proposals[proposalCount:] {
			require.Contains(t, c.InSync, chain[1].dir.UUID(), "the downstream standby must reconnect to the primary in time")
		}
		chain[0].start()
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.chainOrder()...)
		f.requireSameState(f.members...)
	})
}

func TestChain_RemovesOnlyFrozenRelay(t *testing.T) {
	withChain(t, 3, func(t *testing.T, f *fixture, a *member, chain []*member) {
		proposalCount := len(f.registry.proposals)
		f.net.Freeze(chain[0].name)
		out := <-a.sendAsync(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, 700*time.Millisecond)
		f.registry.waitInSync("a", chain[1].name, chain[2].name)
		for _, c := range f.registry.proposals[proposalCount:] {
			require.Contains(t, c.InSync, chain[1].dir.UUID())
			require.Contains(t, c.InSync, chain[2].dir.UUID())
		}
		f.net.Unfreeze(chain[0].name)
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.chainOrder()...)
		f.requireSameState(f.members...)
	})
}

// A relay that receives records slowly, without ever becoming unresponsive, is the only standby removed.
func TestChain_RemovesOnlySlowRelay(t *testing.T) {
	withChain(t, 3, func(t *testing.T, f *fixture, a *member, chain []*member) {
		proposalCount := len(f.registry.proposals)
		f.net.SetLink("a", chain[0].name, memnet.Link{Rate: 500 << 10})
		value := strings.Repeat("v", 10<<10)
		for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			a.sendAsync(put("k", value))
		}
		for _, c := range f.registry.proposals[proposalCount:] {
			require.Contains(t, c.InSync, chain[1].dir.UUID(), c.Cause)
			require.Contains(t, c.InSync, chain[2].dir.UUID(), c.Cause)
		}
		require.NotContains(t, f.registry.inSync(), chain[0].name, "it was too slow")
		f.net.HealAll()
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.chainOrder()...)
		f.requireSameState(f.members...)
	})
}

// A large record may take a long time between two standbys. Nothing else waits for it.
func TestChain_SlowLinkDoesNotDelayReads(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		proposalCount := len(f.registry.proposals)
		f.net.SetLink(chain[0].name, chain[1].name, memnet.Link{Rate: 100 << 10})
		done := a.sendAsync(put("k", strings.Repeat("v", 100<<10)))
		time.Sleep(chainTimeout / 2)
		start := time.Now()
		_, err := a.read("other")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 10*time.Millisecond, "all standbys have confirmed it")
		out := <-done
		require.NoError(t, out.err)
		require.Less(t, out.latency, chainTimeout+50*time.Millisecond, "then the primary sends it")
		require.Len(t, f.registry.proposals, proposalCount)
	})
}

// A standby that can reach only its upstream is out of sync, because the primary receives nothing from it.
func TestChain_RequiresDirectPathToPrimary(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		f.net.CutBoth("a", chain[1].name)
		require.NoError(t, (<-a.sendAsync(put("k", "v"))).err)
		f.registry.waitInSync("a", chain[0].name)
		f.eventually("the standby reports that it is catching up", func() bool {
			status := chain[1].replica.Status()
			return status.State == protocol.StateCatchingUp && status.Upstream == ""
		})
		out := <-a.sendAsync(put("k", "more"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, 50*time.Millisecond, "nothing waits for it")
		f.net.HealAll()
		f.registry.waitInSync("a", "b", "c")
		f.waitChained(chain...)
		f.requireSameState(f.members...)
	})
}

// Records are relayed only to standbys that follow the same primary in the same epoch. Others may have different
// records at the same seqs.
func TestChain_RelaysOnlyWithinEpoch(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		request := func(m *member, epoch, from string) *problem.Error {
			w := httptest.NewRecorder()
			query := url.Values{"map": {"0"}, paramEpoch: {epoch}, paramFrom: {from}}
			m.replica.ServeStream(w, httptest.NewRequest(http.MethodGet, "/x?"+query.Encode(), nil))
			return httpx.ParseError(w.Code, w.Header(), w.Body.Bytes())
		}
		epoch := epochName(1, a.incarnation())
		require.NotEqual(t, problem.NotPrimary, request(chain[0], epoch, "1").Code, "only the connection is missing")
		require.Equal(t, problem.NotPrimary, request(a, epoch, "1").Code, "the primary has no stream")
		for _, other := range []string{
			epochName(2, a.incarnation()), epochName(1, chain[1].incarnation()),
			epochName(1, protocol.ReplicaIncarnation{UUID: a.dir.UUID()}), "",
		} {
			require.Equal(t, problem.NotPrimary, request(chain[0], other, "1").Code, other)
		}
		for _, from := range []string{"", "-1", "x"} {
			require.Equal(t, problem.BadRequest, request(chain[0], epoch, from).Code, from)
		}
	})
}

// A relay with a stalled disk forwards records that it cannot yet store.
func TestChain_RelaysDespiteStalledDisk(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		release := chain[0].disk.Stall("journal sync")
		defer release()
		out := <-a.sendAsync(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, 700*time.Millisecond)
		f.registry.waitInSync("a", chain[1].name)
	})
}

// The new primary has a different chain. Divergent tails are truncated before it forms.
func TestChain_ReformsAfterFailover(t *testing.T) {
	withChain(t, 3, func(t *testing.T, f *fixture, a *member, chain []*member) {
		for i := range 3 {
			a.write(fmt.Sprintf("k-%d", i), "v")
			p := f.byUUID(f.registry.config().Primary.UUID)
			next := f.chainOrder()[0]
			pending := p.sendAsync(put("open", fmt.Sprint(i)))
			p.crash()
			<-pending
			f.registry.promote(next.name, p.name)
			p.start()
			f.registry.waitInSync("a", "b", "c", "d")
			f.waitChained(f.chainOrder()...)
			next.write("k", fmt.Sprint(i))
			f.requireSameState(f.members...)
			a = next
		}
	})
}

// A standby that lags behind its upstream's buffer streams from the primary, and rejoins the chain once it has caught
// up.
func TestChain_CatchesUpFromPrimary(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		chain[1].crash()
		f.registry.waitInSync("a", chain[0].name)
		a.fill("meanwhile", 200<<10)
		chain[1].start()
		f.registry.waitInSync("a", "b", "c")
		f.waitChained(chain...)
		f.requireSameState(f.members...)
	})
}

// An upstream that cannot relay is retried with increasing backoff.
func TestChain_BacksOffFromFailingUpstream(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		f.net.CutBoth(chain[0].name, chain[1].name)
		out := <-a.sendAsync(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, chainTimeout+50*time.Millisecond)
		f.eventually("the standby streams from the primary", func() bool {
			return chain[1].replica.Status().Upstream == a.dir.UUID()
		})
		proposalCount, dials := len(f.registry.proposals), chain[1].dials.Load()
		for range 60 {
			require.NoError(t, (<-a.sendAsync(put("k", "v"))).err)
			time.Sleep(time.Second)
		}
		require.Len(t, f.registry.proposals, proposalCount, "it stays in sync")
		require.LessOrEqual(t, chain[1].dials.Load()-dials, int64(7))
		f.net.HealAll()
		f.eventually("the standby streams from its upstream", func() bool {
			return chain[1].replica.Status().Upstream == chain[0].dir.UUID()
		})
	})
}

// A leaving standby relays nothing. Its downstream standbys switch before it leaves.
func TestChain_BypassesLeavingStandby(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		proposalCount := len(f.registry.proposals)
		f.registry.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: chain[0].name, On: true}})
		f.registry.waitInSync("a", chain[1].name)
		f.eventually("the standby streams from the primary", func() bool {
			return chain[1].replica.Status().Upstream == a.dir.UUID()
		})
		for _, c := range f.registry.proposals[proposalCount:] {
			require.Contains(t, c.InSync, chain[1].dir.UUID())
		}
		v, err := chain[1].read("k")
		require.NoError(t, err)
		require.Empty(t, v)
	})
}

// fakeStandby connects to a in place of b, claiming to have no records.
func fakeStandby(t *testing.T, f *fixture, a, b *member) *fakePeer {
	b.crash()
	f.registry.waitInSync("a")
	s := openStream(t, f, a)
	s.send(encodeJSON(frameHello, 1, newHello(b)))
	h, _ := s.next()
	require.Equal(t, frameWelcome, h.Type)
	return s
}

// readUntil reads frames until it has received seq, and returns the last seq received.
func (p *fakePeer) readUntil(seq protocol.Seq) protocol.Seq {
	for {
		h, payload := p.next()
		if h.Type != frameRecords {
			continue
		}
		_, last, err := journal.SeqRange(payload)
		require.NoError(p.t, err)
		if last >= seq {
			return last
		}
	}
}

// Records from the primary may still be in flight when a standby switches to its upstream and back.
func TestChain_SwitchesBackWithRecordsInFlight(t *testing.T) {
	for name, ackLast := range map[string]bool{"acknowledged before": false, "acknowledged afterwards": true} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.fill("k", 40<<10)
				s := fakeStandby(t, f, a, b)
				last := s.readUntil(a.seq())
				s.send(frame.AppendUint64(nil, frameFrom, 1, 0))
				ack, switchBack := frame.AppendUint64(nil, frameAck, 1, uint64(last)), frame.AppendUint64(nil, frameFrom, 1, 2)
				if ackLast {
					ack, switchBack = switchBack, ack
				}
				s.send(append(ack, switchBack...))
				a.sendAsync(put("k", "v"))
				s.readUntil(last + 1)
			})
		})
	}
}

// A slow journal read on the primary may return records that the standby has since received through the chain.
func TestChain_HandlesAckDuringJournalRead(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		value := strings.Repeat("v", 900<<10)
		for i := range 14 {
			a.write(fmt.Sprint(i%2), value)
		}
		release := stall(t, a, "journal segment read")
		s := fakeStandby(t, f, a, b)
		time.Sleep(10 * time.Millisecond)
		last := uint64(a.seq())
		s.send(frame.AppendUint64(nil, frameFrom, 1, 0))
		s.send(frame.AppendUint64(nil, frameAck, 1, last))
		s.send(frame.AppendUint64(nil, frameFrom, 1, last+1))
		time.Sleep(10 * time.Millisecond)
		release()
		a.sendAsync(put("k", "v"))
		s.readUntil(protocol.Seq(last + 1))
	})
}
