package replica

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// A batch can be committed in part. A standby that showed that part would let a client read a
// write that the primary does not show yet.
func TestAStandbyShowsNoMoreThanThePrimary(t *testing.T) {
	inRig(t, nil, func(t *testing.T, r *rig) {
		r.grow = 9
		r.addMember("a")
		r.addMember("b")
		a, b := r.member("a"), r.member("b")
		r.desk.promote("a")
		r.desk.waitInSync("a", "b")
		release := b.disk.Stall("journal sync")
		defer func() { release() }()
		value := strings.Repeat("v", 90<<10)
		for i := range 32 {
			synced := a.disk.Stall("journal sync")
			for k := range 8 { // in batches of one and seven
				go a.send(context.Background(), put(fmt.Sprint(i, "/", k), value))
			}
			synctest.Wait()
			synced()
			synctest.Wait()
		}
		for range 100 {
			release()
			release = b.disk.Stall("journal sync")
			synctest.Wait()
			core := a.replica.core.lock()
			a.replica.streams.ring(core) // the commit seq is sent now, and not after its delay
			core.unlock()
			synctest.Wait()
			require.LessOrEqual(t, b.state().Position().Seq, a.state().Position().Seq)
		}
		require.Greater(t, b.state().Len(), 200)
	})
}

// After an override, a revision must not name another state than before, not even until the
// record that begins the epoch is on the disk.
func TestAnOverrideNeverReusesARevision(t *testing.T) {
	for name, again := range map[string]bool{"once": false, "ordered again before the first record": true} {
		t.Run(name, func(t *testing.T) {
			inTrio(t, func(t *testing.T, r *rig, a, b, c *member) {
				a.write("k", "1")
				r.sameState(a, b, c)
				r.desk.mute("a", true)
				r.net.CutBoth("a", "b")
				r.net.CutBoth("a", "c")
				_ = a.begin(put("k", "never acknowledged"))
				r.desk.promote("b", "a")
				r.desk.waitInSync("b", "c")
				seen := b.write("k", "acknowledged")
				b.crash()
				c.crash()
				r.net.HealAll()
				release := stall(t, a, "journal sync")
				r.desk.mute("a", false)
				r.desk.override("a")
				r.addMember("d")
				time.Sleep(300 * time.Millisecond)
				if again {
					r.desk.override("a")
					time.Sleep(300 * time.Millisecond)
				}
				early, err := a.entry(t.Context(), "k", kv.Stale, 0)
				require.NoError(t, err)
				release()
				r.eventually("a serves", func() bool { return a.replica.Status().Serving })
				late, err := a.entry(t.Context(), "k", kv.Linearizable, 0)
				require.NoError(t, err)
				require.NotEqual(t, seen.Revision, early.Mod)
				require.NotEqual(t, seen.Revision, late.Mod)
				require.Equal(t, "never acknowledged", late.Value)
			})
		})
	}
}

// Nothing new comes to a replica that follows no primary. A watch there must end, so that its
// client goes on elsewhere.
func TestAWatchEndsWhereNothingNewComes(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.write("k", "1")
		r.sameState(a, b)
		w := b.watch(2, "k")
		defer w.Close()
		r.net.CutBoth("a", "b")
		r.desk.waitInSync("a")
		a.write("k", "2")
		var err error
		r.eventually("the watch at b ends", func() bool {
			_, err = w.Next(t.Context(), time.Second)
			return err != nil
		})
		require.Equal(t, problem.NotPrimary, problem.CodeOf(err), "%v", err)
	})
}
