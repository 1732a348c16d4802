package replica

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/secure"
)

// withSmallSockets runs a test with a as primary, and b and c in sync, with and without encryption. The
// socket to c has room for one push and little more.
func withSmallSockets(t *testing.T, test func(t *testing.T, f *fixture, a *member)) {
	t.Helper()
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte(secure.NewLine()+"\n"), 0o600))
	for name, secret := range map[string]string{"plain": "", "encrypted": secret} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.secret, f.grow = secret, 3
				f.addMember("a")
				f.addMember("b")
				f.addMember("c")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b", "c")
				f.net.SetLink("a", "c", memnet.Link{Buffer: frame.NoWait + 256})
				test(t, f, f.member("a"))
			})
		})
	}
}

// syncsAtOnce begins a write, which must reach the primary's disk before any time passes. It returns
// the size of its record.
func (m *member) syncsAtOnce(valueBytes int) int {
	m.fixture.t.Helper()
	before := m.seq()
	m.begin(put("k", strings.Repeat("v", valueBytes)))
	core := m.replica.core.lock()
	defer core.unlock()
	require.Greater(m.fixture.t, core.Durable(), before, "the writer waits")
	chunks := m.replica.streams.recent.chunks
	return len(chunks[len(chunks)-1].data)
}

func TestTheWriterNeverWaitsForASocket(t *testing.T) {
	for _, size := range []int{200, frame.NoWait - 1, frame.NoWait, frame.NoWait + 1, 2 * frame.NoWait} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			withSmallSockets(t, func(t *testing.T, f *fixture, a *member) {
				overhead := a.syncsAtOnce(1000) - 1000
				time.Sleep(2 * commitDelay) // a commit frame stays without an answer
				f.net.Freeze("c")
				defer f.net.Unfreeze("c")
				require.InDelta(t, size, a.syncsAtOnce(size-overhead), float64(max(0, min(1, 1000-size))))
				for range 20 {
					a.syncsAtOnce(size - overhead)
				}
			})
		})
	}
}

// Confirms fill a socket too, although no record is without an acknowledgement.
func TestNoReadOrWriteWaitsForASocketFullOfConfirms(t *testing.T) {
	withSmallSockets(t, func(t *testing.T, f *fixture, a *member) {
		f.net.Freeze("c")
		defer f.net.Unfreeze("c")
		f.registry.waitInSync("a", "b")
		require.NotNil(t, a.streamTo(f.member("c")))
		start := time.Now()
		for range 200 {
			_, err := a.read("k")
			require.NoError(t, err)
		}
		a.syncsAtOnce(10)
		require.Zero(t, time.Since(start))
	})
}

// streamTo returns the primary's end of the stream to a standby, or nil.
func (m *member) streamTo(standby *member) *standbyConn {
	core := m.replica.core.lock()
	defer core.unlock()
	for _, c := range m.replica.streams.conns {
		if c.uuid == standby.dir.UUID() {
			return c
		}
	}
	return nil
}

func TestWhatMayBePushed(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		core := a.replica.core.lock()
		defer core.unlock()
		last := core.Last().Seq
		for name, test := range map[string]struct {
			bytes int
			conn  *standbyConn
			may   bool
		}{
			"below the limit":          {frame.NoWait - 1, &standbyConn{}, true},
			"at the limit":             {frame.NoWait, &standbyConn{}, true},
			"above the limit":          {frame.NoWait + 1, &standbyConn{}, false},
			"after a commit frame":     {1, &standbyConn{trailingCommits: 1}, true},
			"after two commit frames":  {1, &standbyConn{trailingCommits: 2}, false},
			"a confirm is unanswered":  {1, &standbyConn{sentConfirm: 1}, false},
			"records are unanswered":   {1, &standbyConn{unacked: []inflightRange{{}}}, false},
			"records came by a chain":  {1, &standbyConn{wasChained: true}, false},
			"the sender writes":        {1, &standbyConn{sending: true}, false},
			"another goroutine writes": {1, &standbyConn{pushing: true}, false},
			"the stream is to end":     {1, &standbyConn{rejection: []byte{1}}, false},
		} {
			var s streams
			s.add(core, chunk{last, last, make([]byte, test.bytes)})
			test.conn.next = last
			require.Equal(t, test.may, s.canPush(core, test.conn), name)
		}
	})
}

// The standby expects the welcome first, and that is written without the lock.
func TestNothingIsPushedBeforeTheWelcome(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		hello := helloOf(b)
		f.net.Freeze("b")
		defer f.net.Unfreeze("b")
		conn := f.dialStream(a)
		c, _ := a.replica.streams.handshake(t.Context(), conn, f.registry.config().Epoch, hello)
		require.NotNil(t, c)
		defer a.replica.streams.remove(c)
		core := a.replica.core.lock()
		defer core.unlock()
		c.next = core.Last().Seq + 1
		require.False(t, a.replica.streams.canPush(core, c))
	})
}

// readsAtOnce checks that reads of each level at a standby see a write before any time passes.
func readsAtOnce(t *testing.T, primary, standby *member) {
	t.Helper()
	for _, level := range []kv.Consistency{kv.Linearizable, kv.Session, kv.Stale} {
		value := fmt.Sprint(standby.name, level)
		written := primary.write("k", value)
		start := time.Now()
		e, err := standby.entry(t.Context(), "k", level, written.Revision)
		require.NoError(t, err)
		require.Equal(t, value, e.Value)
		require.Zero(t, time.Since(start), "level %v at %s", level, standby.name)
	}
}

func TestNoReadWaitsForTheDelayedCommit(t *testing.T) {
	t.Run("star", func(t *testing.T) {
		inPair(t, func(t *testing.T, _ *fixture, a, b *member) {
			time.Sleep(recoveryTimeout)
			readsAtOnce(t, a, b)
		})
	})
	t.Run("chain", func(t *testing.T) {
		inChain(t, 3, func(t *testing.T, _ *fixture, a *member, row []*member) {
			for _, m := range row {
				readsAtOnce(t, a, m)
			}
		})
	})
	t.Run("outside the view", func(t *testing.T) {
		inPair(t, func(t *testing.T, f *fixture, a, b *member) {
			f.net.Freeze("b")
			f.registry.waitInSync("a")
			f.net.Unfreeze("b")
			time.Sleep(500 * time.Millisecond)
			readsAtOnce(t, a, b)
			require.Equal(t, []string{"a"}, f.registry.inSync())
		})
	})
	t.Run("after a failover", func(t *testing.T) {
		inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
			a.write("k", "v")
			a.crash()
			release := stall(t, c, "journal sync")
			f.registry.promote("b", "a")
			f.eventually("c follows b", func() bool { return c.replica.Status().Upstream == b.dir.UUID() })
			time.Sleep(50 * time.Millisecond)
			read := c.reads("k")
			release()
			start := time.Now()
			require.Equal(t, responded{value: "v"}, <-read)
			require.Zero(t, time.Since(start))
		})
	})
}

func TestAStandbyLearnsEachCommitWithinTheDelay(t *testing.T) {
	for _, pause := range []time.Duration{commitDelay / 5, commitDelay - 1, commitDelay, commitDelay + 1} {
		inPair(t, func(t *testing.T, _ *fixture, a, b *member) {
			var committed []protocol.Seq
			var at []time.Time
			for i := range 20 {
				a.write("k", fmt.Sprint(i))
				committed, at = append(committed, a.state().Position().Seq), append(at, time.Now())
				require.NotEqual(t, fmt.Sprint(i), b.has("k"), "the commit seq waits for the next records")
				time.Sleep(pause)
				synctest.Wait()
				for k, seq := range committed {
					if time.Since(at[k]) >= commitDelay {
						require.GreaterOrEqual(t, b.state().Position().Seq, seq)
					}
				}
			}
		})
	}
}

// Acknowledgements arrive one after the other, and no records follow that could take the commit seq along.
func TestLaterCommitsDoNotPostponeAnEarlierOne(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		const link = 20 * time.Millisecond
		f.net.SetLink("b", "a", memnet.Link{Delay: link})
		start := time.Now()
		for i := range 15 {
			go a.send(context.Background(), put(fmt.Sprint(i), "v"))
			time.Sleep(time.Millisecond)
		}
		time.Sleep(time.Until(start.Add(link + commitDelay)))
		synctest.Wait()
		require.Equal(t, "v", b.has("0"))
	})
}

func TestTheDelayOfACommitEndsWithTheReplica(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.write("k", "v")
		c, core := a.streamTo(b), a.replica.core
		a.stop()
		synctest.Wait()
		core.lock()
		defer core.state.unlock()
		time.Sleep(2 * commitDelay) // anything that still took the lock would stop the clock here
		require.Less(t, c.sentCommit, core.state.Commit(), "nothing was sent after the end")
	})
}

// No acknowledgement commits this write: the map record without the frozen standby does.
func TestACommitByARemovalIsLearnedWithinTheDelay(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, _ *member) {
		f.net.Freeze("c")
		defer f.net.Unfreeze("c")
		a.write("k", "v")
		time.Sleep(commitDelay)
		synctest.Wait()
		require.Equal(t, "v", b.has("k"))
	})
}
