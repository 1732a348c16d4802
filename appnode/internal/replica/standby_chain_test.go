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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// inChain runs a test with a as the primary and the standbys in a row behind it,
// the first of which takes its stream from a.
func inChain(t *testing.T, standbys int, test func(t *testing.T, f *fixture, a *member, row []*member)) {
	t.Helper()
	names := []string{"a", "b", "c", "d", "e", "f", "g", "h", "i"}[:standbys+1]
	withFixture(t, names, func(t *testing.T, f *fixture) {
		f.registry.settings.Topology = protocol.Chain
		f.registry.promote("a")
		f.registry.waitInSync(names...)
		row := f.row()
		f.waitChained(row...)
		test(t, f, f.member("a"), row)
	})
}

// row returns the standbys that run in the order of a chain.
func (f *fixture) row() []*member {
	var row []*member
	for _, m := range f.members {
		if m.replica != nil && f.registry.config().Primary.UUID != m.dir.UUID() {
			row = append(row, m)
		}
	}
	slices.SortFunc(row, func(x, y *member) int { return strings.Compare(string(x.dir.UUID()), string(y.dir.UUID())) })
	return row
}

// waitChained waits until each takes its stream from the one before it, and the
// first from the primary.
func (f *fixture) waitChained(row ...*member) {
	f.t.Helper()
	f.eventually("the streams to go along the chain", func() bool {
		up := f.registry.config().Primary.UUID
		for _, m := range row {
			if m.replica.Status().Upstream != up {
				return false
			}
			up = m.dir.UUID()
		}
		return true
	})
}

func TestRecordsPassAlongAChain(t *testing.T) {
	for _, standbys := range []int{2, 4, 8} {
		t.Run(fmt.Sprint(standbys), func(t *testing.T) {
			inChain(t, standbys, func(t *testing.T, f *fixture, a *member, row []*member) {
				before, asked := testutil.ToFloat64(a.replica.opts.Metrics.streamed), len(f.registry.asked)
				value := strings.Repeat("v", 10<<10)
				for i := range 20 {
					out := a.write(fmt.Sprintf("k-%d", i), value)
					require.Equal(t, standbys+1, out.Replicas, "every copy is acknowledged by itself")
				}
				sent := testutil.ToFloat64(a.replica.opts.Metrics.streamed) - before
				require.Less(t, sent, 20*1.2*float64(len(value)), "the primary sends each record once")
				for _, m := range row[:standbys-1] {
					require.Greater(t, testutil.ToFloat64(m.replica.opts.Metrics.relayed), 20.*float64(len(value)), m.name)
				}
				f.sameState(append(row, a)...)
				last := row[standbys-1]
				a.write("k", "new")
				require.Equal(t, responded{value: "new"}, <-last.reads("k"), "the last one reads as well")
				require.Len(t, f.registry.asked, asked, "no standby was removed as slow")
			})
		})
	}
}

// Standbys that move to a chain stay in sync: the primary asks for no change of the in-sync
// set after the first additions.
func TestMovingToAChainKeepsAllInSync(t *testing.T) {
	withFixture(t, []string{"a", "b", "c", "d"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c", "d")
		a, asked := f.member("a"), len(f.registry.asked)
		for _, topology := range []string{protocol.Chain, protocol.Star, protocol.Chain} {
			f.registry.settings.Topology = topology
			f.registry.tellAll()
			for i := range 300 {
				a.write(fmt.Sprintf("k-%d", i), topology)
				time.Sleep(10 * time.Millisecond)
			}
			if topology == protocol.Chain {
				f.waitChained(f.row()...)
			} else {
				for _, m := range f.row() {
					require.Equal(t, a.dir.UUID(), m.replica.Status().Upstream, m.name)
				}
			}
		}
		require.Len(t, f.registry.asked, asked)
		f.sameState(f.members...)
	})
}

// The disk of a standby takes longer than a connection may stay closed. Its old connection
// stays open until the disk answers, so the primary does not remove it.
func TestMovingWaitsForASlowDisk(t *testing.T) {
	withFixture(t, []string{"a", "b", "c"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c")
		f.registry.settings.Topology = protocol.Chain
		f.registry.tellAll()
		a, row, asked := f.member("a"), f.row(), len(f.registry.asked)
		time.Sleep(minChainDelay - 20*time.Millisecond)
		release := stall(t, row[1], "journal sync")
		done := a.begin(put("k", "v"))
		time.Sleep(20*time.Millisecond + 3*replication.DefaultLimits().ReconnectTimeout)
		release()
		require.NoError(t, (<-done).err)
		f.waitChained(row...)
		require.Len(t, f.registry.asked, asked, "it stays in sync")
		f.sameState(f.members...)
	})
}

// So does the connection before: the primary learns of the move from the new one.
func TestMovingWaitsForAnUpstreamThatIsFarAway(t *testing.T) {
	withFixture(t, []string{"a", "b", "c"}, func(t *testing.T, f *fixture) {
		f.registry.promote("a")
		f.registry.waitInSync("a", "b", "c")
		row, asked := f.row(), len(f.registry.asked)
		f.net.SetLink(row[1].name, row[0].name, memnet.Link{Delay: 2 * replication.DefaultLimits().ReconnectTimeout})
		f.registry.settings.Topology = protocol.Chain
		f.registry.tellAll()
		f.waitChained(row...)
		f.net.HealAll()
		f.member("a").write("k", "v")
		time.Sleep(time.Second)
		require.Len(t, f.registry.asked, asked, "it stays in sync")
	})
}

// A standby that learns of another topology first still passes records on to those behind it.
func TestStandbysBehindLearnLaterOfTheStar(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		star := f.registry.settings
		star.Topology = protocol.Star
		row[0].replica.SetSettings(star)
		for range 3 {
			out := <-a.begin(put("k", "v"))
			require.NoError(t, out.err)
			require.Less(t, out.took, 50*time.Millisecond)
		}
		require.Equal(t, row[0].dir.UUID(), row[1].replica.Status().Upstream)
	})
}

func TestALinkOfTheChainCrashes(t *testing.T) {
	inChain(t, 3, func(t *testing.T, f *fixture, a *member, row []*member) {
		asked := len(f.registry.asked)
		row[0].crash()
		out := <-a.begin(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.took, 150*time.Millisecond)
		f.registry.waitInSync("a", row[1].name, row[2].name)
		for _, c := range f.registry.asked[asked:] {
			require.Contains(t, c.InSync, row[1].dir.UUID(), "the one behind it connected to the primary in time")
		}
		row[0].start()
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.row()...)
		f.sameState(f.members...)
	})
}

func TestAFrozenLinkCostsItsOwnCopyAlone(t *testing.T) {
	inChain(t, 3, func(t *testing.T, f *fixture, a *member, row []*member) {
		asked := len(f.registry.asked)
		f.net.Freeze(row[0].name)
		out := <-a.begin(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.took, 700*time.Millisecond)
		f.registry.waitInSync("a", row[1].name, row[2].name)
		for _, c := range f.registry.asked[asked:] {
			require.Contains(t, c.InSync, row[1].dir.UUID())
			require.Contains(t, c.InSync, row[2].dir.UUID())
		}
		f.net.Unfreeze(row[0].name)
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.row()...)
		f.sameState(f.members...)
	})
}

// So does a standby that receives records slowly, though it is never silent.
func TestASlowLinkCostsItsOwnCopyAlone(t *testing.T) {
	inChain(t, 3, func(t *testing.T, f *fixture, a *member, row []*member) {
		asked := len(f.registry.asked)
		f.net.SetLink("a", row[0].name, memnet.Link{Rate: 500 << 10})
		value := strings.Repeat("v", 10<<10)
		for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			a.begin(put("k", value))
		}
		for _, c := range f.registry.asked[asked:] {
			require.Contains(t, c.InSync, row[1].dir.UUID(), c.Reason)
			require.Contains(t, c.InSync, row[2].dir.UUID(), c.Reason)
		}
		require.NotContains(t, f.registry.inSync(), row[0].name, "it was too slow")
		f.net.HealAll()
		f.registry.waitInSync("a", "b", "c", "d")
		f.waitChained(f.row()...)
		f.sameState(f.members...)
	})
}

// Between two standbys, a large record may take long. Nothing else has to wait for it.
func TestASlowLinkOfTheChainHoldsUpNoReads(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		asked := len(f.registry.asked)
		f.net.SetLink(row[0].name, row[1].name, memnet.Link{Rate: 100 << 10})
		done := a.begin(put("k", strings.Repeat("v", 100<<10)))
		time.Sleep(chainTimeout / 2)
		start := time.Now()
		_, err := a.read("other")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 10*time.Millisecond, "all standbys have confirmed it")
		out := <-done
		require.NoError(t, out.err)
		require.Less(t, out.took, chainTimeout+50*time.Millisecond, "then the primary sends it")
		require.Len(t, f.registry.asked, asked)
	})
}

// A last node that reaches only the standby before it is out of sync: the primary does not hear it.
func TestAStandbyNeedsThePrimaryAlsoInAChain(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		f.net.CutBoth("a", row[1].name)
		require.NoError(t, (<-a.begin(put("k", "v"))).err)
		f.registry.waitInSync("a", row[0].name)
		f.eventually("it to say so", func() bool {
			status := row[1].replica.Status()
			return status.State == protocol.StateCatchingUp && status.Upstream == ""
		})
		out := <-a.begin(put("k", "more"))
		require.NoError(t, out.err)
		require.Less(t, out.took, 50*time.Millisecond, "nothing waits for it")
		f.net.HealAll()
		f.registry.waitInSync("a", "b", "c")
		f.waitChained(row...)
		f.sameState(f.members...)
	})
}

// Records are passed on only to those who follow the same primary in the same epoch. Elsewhere there may be
// other records at their seqs.
func TestRecordsArePassedOnInOneEpochOnly(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		request := func(m *member, epoch, from string) *problem.Error {
			w := httptest.NewRecorder()
			query := url.Values{"map": {"0"}, paramEpoch: {epoch}, paramFrom: {from}}
			m.replica.ServeStream(w, httptest.NewRequest(http.MethodGet, "/x?"+query.Encode(), nil))
			return web.ParseError(w.Code, w.Header(), w.Body.Bytes())
		}
		epoch := epochName(1, a.incarnation())
		require.NotEqual(t, problem.NotPrimary, request(row[0], epoch, "1").Code, "only the connection is missing")
		require.Equal(t, problem.NotPrimary, request(a, epoch, "1").Code, "the primary has no stream")
		for _, other := range []string{epochName(2, a.incarnation()), epochName(1, row[1].incarnation()), epochName(1, protocol.ReplicaIncarnation{UUID: a.dir.UUID()}), ""} {
			require.Equal(t, problem.NotPrimary, request(row[0], other, "1").Code, other)
		}
		for _, from := range []string{"", "-1", "x"} {
			require.Equal(t, problem.BadRequest, request(row[0], epoch, from).Code, from)
		}
	})
}

// A link whose disk stalls passes on what it cannot keep itself.
func TestALinkWithAStalledDiskPassesOn(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		release := row[0].disk.Stall("journal sync")
		defer release()
		out := <-a.begin(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.took, 700*time.Millisecond)
		f.registry.waitInSync("a", row[1].name)
	})
}

// The new primary's chain is another one; tails that differ are cut before it is
// there.
func TestAChainAfterAFailover(t *testing.T) {
	inChain(t, 3, func(t *testing.T, f *fixture, a *member, row []*member) {
		for i := range 3 {
			a.write(fmt.Sprintf("k-%d", i), "v")
			p := f.byUUID(f.registry.config().Primary.UUID)
			next := f.row()[0]
			open := p.begin(put("open", fmt.Sprint(i)))
			p.crash()
			<-open
			f.registry.promote(next.name, p.name)
			p.start()
			f.registry.waitInSync("a", "b", "c", "d")
			f.waitChained(f.row()...)
			next.write("k", fmt.Sprint(i))
			f.sameState(f.members...)
			a = next
		}
	})
}

// A standby that is behind what its upstream keeps is fed by the primary, and
// goes back to the chain when it is not.
func TestAChainRefillsFromThePrimary(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		row[1].crash()
		f.registry.waitInSync("a", row[0].name)
		a.fill("meanwhile", 200<<10)
		row[1].start()
		f.registry.waitInSync("a", "b", "c")
		f.waitChained(row...)
		f.sameState(f.members...)
	})
}

// An upstream that cannot pass anything on is left alone for longer and longer.
func TestAnUpstreamThatFailsIsTriedLessAndLess(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		f.net.CutBoth(row[0].name, row[1].name)
		out := <-a.begin(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.took, chainTimeout+50*time.Millisecond)
		f.eventually("the way straight to the primary", func() bool {
			return row[1].replica.Status().Upstream == a.dir.UUID()
		})
		asked, dialled := len(f.registry.asked), row[1].dialled.Load()
		for range 60 {
			require.NoError(t, (<-a.begin(put("k", "v"))).err)
			time.Sleep(time.Second)
		}
		require.Len(t, f.registry.asked, asked, "it stays in sync")
		require.LessOrEqual(t, row[1].dialled.Load()-dialled, int64(7))
		f.net.HealAll()
		f.eventually("the way along the chain", func() bool {
			return row[1].replica.Status().Upstream == row[0].dir.UUID()
		})
	})
}

// A standby that is to leave passes nothing on: the ones behind it are moved
// before it goes.
func TestStandbysBehindALeavingOneGoToThePrimary(t *testing.T) {
	inChain(t, 2, func(t *testing.T, f *fixture, a *member, row []*member) {
		asked := len(f.registry.asked)
		f.registry.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: row[0].name, On: true}})
		f.registry.waitInSync("a", row[1].name)
		f.eventually("the way straight to the primary", func() bool {
			return row[1].replica.Status().Upstream == a.dir.UUID()
		})
		for _, c := range f.registry.asked[asked:] {
			require.Contains(t, c.InSync, row[1].dir.UUID())
		}
		v, err := row[1].read("k")
		require.NoError(t, err)
		require.Empty(t, v)
	})
}

// standIn follows a in the place of b, and says that it has no records.
func standIn(t *testing.T, f *fixture, a, b *member) *fakePeer {
	b.crash()
	f.registry.waitInSync("a")
	s := callOn(t, f, a)
	s.send(encodeJSON(frameHello, 1, helloOf(b)))
	h, _ := s.next()
	require.Equal(t, frameWelcome, h.Type)
	return s
}

// until reads until records up to a seq have come, and returns the last one.
func (p *fakePeer) until(seq protocol.Seq) protocol.Seq {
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

// Records may still be on their way from the primary when a standby turns to the one before it, and back.
func TestAStandbyTurnsBackWhileRecordsAreOnTheirWay(t *testing.T) {
	for name, late := range map[string]bool{"acknowledged before": false, "acknowledged afterwards": true} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.fill("k", 40<<10)
				s := standIn(t, f, a, b)
				last := s.until(a.seq())
				s.send(frame.AppendNumber(nil, frameFrom, 1, 0))
				ack, back := frame.AppendNumber(nil, frameAck, 1, uint64(last)), frame.AppendNumber(nil, frameFrom, 1, 2)
				if late {
					ack, back = back, ack
				}
				s.send(append(ack, back...))
				a.begin(put("k", "v"))
				s.until(last + 1)
			})
		})
	}
}

// A slow disk of the primary may return records that the standby has had along the chain meanwhile.
func TestRecordsReadFromTheJournalAfterTheyWereAcknowledged(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		value := strings.Repeat("v", 900<<10)
		for i := range 14 {
			a.write(fmt.Sprint(i%2), value)
		}
		release := stall(t, a, "journal segment read")
		s := standIn(t, f, a, b)
		time.Sleep(10 * time.Millisecond)
		last := uint64(a.seq())
		s.send(frame.AppendNumber(nil, frameFrom, 1, 0))
		s.send(frame.AppendNumber(nil, frameAck, 1, last))
		s.send(frame.AppendNumber(nil, frameFrom, 1, last+1))
		time.Sleep(10 * time.Millisecond)
		release()
		a.begin(put("k", "v"))
		s.until(protocol.Seq(last + 1))
	})
}
