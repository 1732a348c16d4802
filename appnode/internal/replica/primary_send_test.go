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

// withSmallSockets runs test with primary a and in-sync standbys b and c, with and without encryption. The socket
// buffer to c holds little more than one push.
func withSmallSockets(t *testing.T, test func(t *testing.T, f *fixture, a *member)) {
	t.Helper()
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte(secure.GenerateSecret()+"\n"), 0o600))
	for name, secret := range map[string]string{"plain": "", "encrypted": secret} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.secret, f.sizeShift = secret, 3
				f.addMember("a")
				f.addMember("b")
				f.addMember("c")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b", "c")
				f.net.SetLink("a", "c", memnet.Link{Buffer: frame.MaxNonBlocking + 256})
				test(t, f, f.member("a"))
			})
		})
	}
}

// requireImmediateSync starts a write, asserts that it becomes durable on the primary before any time passes, and
// returns the size of its record.
func (m *member) requireImmediateSync(valueBytes int) int {
	m.fixture.t.Helper()
	before := m.seq()
	m.sendAsync(put("k", strings.Repeat("v", valueBytes)))
	core := m.replica.core.lock()
	defer core.unlock()
	require.Greater(m.fixture.t, core.Durable(), before, "the writer is blocked")
	chunks := m.replica.streams.recent.chunks
	return len(chunks[len(chunks)-1].data)
}

func TestPush_NeverBlocksWriter(t *testing.T) {
	for _, size := range []int{200, frame.MaxNonBlocking - 1, frame.MaxNonBlocking, frame.MaxNonBlocking + 1, 2 * frame.MaxNonBlocking} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			withSmallSockets(t, func(t *testing.T, f *fixture, a *member) {
				overhead := a.requireImmediateSync(1000) - 1000
				time.Sleep(2 * commitDelay) // Leave a commit frame unacknowledged.
				f.net.Freeze("c")
				defer f.net.Unfreeze("c")
				require.InDelta(t, size, a.requireImmediateSync(size-overhead), float64(max(0, min(1, 1000-size))))
				for range 20 {
					a.requireImmediateSync(size - overhead)
				}
			})
		})
	}
}

// Confirm frames can fill a socket even when every record is acknowledged.
func TestPush_SocketFullOfConfirmsBlocksNothing(t *testing.T) {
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
		a.requireImmediateSync(10)
		require.Zero(t, time.Since(start))
	})
}

// streamTo returns the primary's end of the stream to standby, or nil.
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

func TestCanPush_RequiresIdleStream(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		core := a.replica.core.lock()
		defer core.unlock()
		last := core.Last().Seq
		for name, test := range map[string]struct {
			bytes int
			conn  *standbyConn
			want  bool
		}{
			"below the limit":              {frame.MaxNonBlocking - 1, &standbyConn{}, true},
			"at the limit":                 {frame.MaxNonBlocking, &standbyConn{}, true},
			"above the limit":              {frame.MaxNonBlocking + 1, &standbyConn{}, false},
			"after a commit frame":         {1, &standbyConn{trailingCommits: 1}, true},
			"after two commit frames":      {1, &standbyConn{trailingCommits: 2}, false},
			"confirm in flight":            {1, &standbyConn{sentConfirm: 1}, false},
			"records in flight":            {1, &standbyConn{unacked: []inflightRange{{}}}, false},
			"previously chained":           {1, &standbyConn{wasChained: true}, false},
			"sender is writing":            {1, &standbyConn{sending: true}, false},
			"another goroutine is pushing": {1, &standbyConn{pushing: true}, false},
			"stream is closing":            {1, &standbyConn{rejection: []byte{1}}, false},
		} {
			var s streams
			s.add(core, chunk{last, last, make([]byte, test.bytes)})
			test.conn.next = last
			require.Equal(t, test.want, s.canPush(core, test.conn), name)
		}
	})
}

// The standby expects the welcome first, which is written without holding the lock.
func TestCanPush_WaitsForWelcome(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		hello := newHello(b)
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

// requireImmediateReads asserts that reads on standby see a write before any time passes, at each consistency level.
func requireImmediateReads(t *testing.T, primary, standby *member) {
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

func TestCommitDelay_DoesNotDelayReads(t *testing.T) {
	t.Run("star", func(t *testing.T) {
		withPair(t, func(t *testing.T, _ *fixture, a, b *member) {
			time.Sleep(recoveryTimeout)
			requireImmediateReads(t, a, b)
		})
	})
	t.Run("chain", func(t *testing.T) {
		withChain(t, 3, func(t *testing.T, _ *fixture, a *member, chain []*member) {
			for _, m := range chain {
				requireImmediateReads(t, a, m)
			}
		})
	})
	t.Run("outside the maximal in-sync set", func(t *testing.T) {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			f.net.Freeze("b")
			f.registry.waitInSync("a")
			f.net.Unfreeze("b")
			time.Sleep(500 * time.Millisecond)
			requireImmediateReads(t, a, b)
			require.Equal(t, []string{"a"}, f.registry.inSync())
		})
	})
	t.Run("after a failover", func(t *testing.T) {
		withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
			a.write("k", "v")
			a.crash()
			release := stall(t, c, "journal sync")
			f.registry.promote("b", "a")
			f.eventually("c follows b", func() bool { return c.replica.Status().Upstream == b.dir.UUID() })
			time.Sleep(50 * time.Millisecond)
			read := c.readAsync("k")
			release()
			start := time.Now()
			require.Equal(t, readResult{value: "v"}, <-read)
			require.Zero(t, time.Since(start))
		})
	})
}

func TestCommitDelay_BoundsStandbyLag(t *testing.T) {
	for _, pause := range []time.Duration{commitDelay / 5, commitDelay - 1, commitDelay, commitDelay + 1} {
		withPair(t, func(t *testing.T, _ *fixture, a, b *member) {
			var committed []protocol.Seq
			var commitTimes []time.Time
			for i := range 20 {
				a.write("k", fmt.Sprint(i))
				committed, commitTimes = append(committed, a.state().Position().Seq), append(commitTimes, time.Now())
				synctest.Wait()
				require.NotEqual(t, fmt.Sprint(i), b.appliedValue("k"), "the commit seq waits for the next records")
				synctest.Sleep(pause)
				for k, seq := range committed {
					if time.Since(commitTimes[k]) >= commitDelay {
						require.GreaterOrEqual(t, b.state().Position().Seq, seq)
					}
				}
			}
		})
	}
}

// Acknowledgements arrive one by one, and no further records follow on which the commit seq could piggyback.
func TestCommitDelay_IsNotExtendedByLaterCommits(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		const linkDelay = 20 * time.Millisecond
		f.net.SetLink("b", "a", memnet.Link{Delay: linkDelay})
		start := time.Now()
		for i := range 15 {
			go a.send(context.Background(), put(fmt.Sprint(i), "v"))
			time.Sleep(time.Millisecond)
		}
		synctest.Sleep(time.Until(start.Add(linkDelay + commitDelay)))
		require.Equal(t, "v", b.appliedValue("0"))
	})
}

func TestCommitDelay_IsSkippedWhileStandbyHasWatchers(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		isPrompt := func(value string) bool {
			a.write("k", value)
			synctest.Wait()
			defer time.Sleep(2 * commitDelay)
			return b.appliedValue("k") == value
		}
		require.False(t, isPrompt("before"))

		w := b.watch(b.state().Revision(), "k")
		for _, value := range []string{"first", "second"} {
			require.True(t, isPrompt(value))
		}

		a.streamTo(b).close()
		time.Sleep(time.Second)
		f.registry.waitInSync("a", "b")
		require.True(t, isPrompt("reconnected"))

		w.Close()
		require.False(t, isPrompt("after"))
	})
}

func TestCommitDelay_IsSkippedAtEndOfChain(t *testing.T) {
	withChain(t, 2, func(t *testing.T, _ *fixture, a *member, chain []*member) {
		last := chain[1]
		defer last.watch(last.state().Revision(), "k").Close()

		a.write("k", "v")
		synctest.Wait()
		require.Equal(t, "v", last.appliedValue("k"))
	})
}

func TestCommitDelay_StopsWithReplica(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.write("k", "v")
		c, core := a.streamTo(b), a.replica.core
		a.stop()
		synctest.Wait()
		core.lock()
		defer core.state.unlock()
		time.Sleep(2 * commitDelay) // A goroutine blocked on the lock would stall the clock here.
		require.Less(t, c.sentCommit, core.state.Commit(), "nothing may be sent after shutdown")
	})
}

// This write is committed not by an acknowledgement but by the map configuration that removes the frozen standby.
func TestCommitDelay_AppliesToCommitByRemoval(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, _ *member) {
		f.net.Freeze("c")
		defer f.net.Unfreeze("c")
		a.write("k", "v")
		synctest.Sleep(commitDelay)
		require.Equal(t, "v", b.appliedValue("k"))
	})
}
