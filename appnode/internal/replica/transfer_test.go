package replica

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// keptStates returns how many states a member keeps for transfers.
func keptStates(m *member) (n int) {
	core := m.replica.core.lock()
	defer core.unlock()
	for _, h := range m.replica.streams.holds {
		if h.state != nil {
			n++
		}
	}
	return n
}

// loadSlowly has b begin to load a snapshot of a, which takes about twenty seconds.
func loadSlowly(r *rig, a, b *member) {
	b.crash()
	r.desk.waitInSync("a")
	trimmed(r, a)
	r.net.SetLink("a", "b", memnet.Link{Rate: int(sizeOfSnapshot(a.replica.published.view.Load()) / 20)})
	b.start()
	r.eventually("the snapshot is on its way", func() bool { return keptStates(a) == 1 })
}

func TestASnapshotGoesOnAfterEachBreak(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		loadSlowly(r, a, b)
		for i := 0; b.journal.First() == 1; i++ {
			require.Less(t, i, 40, "each connection brings a part")
			require.Equal(t, 1, holdsOf(a), "it is one transfer")
			time.Sleep(3 * time.Second)
			a.write(fmt.Sprint("meanwhile", i), "v")
			r.net.Reset("a", "b")
		}
		r.net.HealAll()
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
		require.Zero(t, keptStates(a))
	})
}

func TestHowLongABreakMayLast(t *testing.T) {
	for _, c := range []struct {
		lasts   time.Duration
		resumed bool
	}{{resumeFor - 10*time.Second, true}, {resumeFor + snapshotPatience + 10*time.Second, false}} {
		t.Run(c.lasts.String(), func(t *testing.T) {
			inPair(t, func(t *testing.T, r *rig, a, b *member) {
				loadSlowly(r, a, b)
				time.Sleep(5 * time.Second)
				first := a.replica.streams.needed(time.Now())
				r.net.CutBoth("a", "b")
				a.write("meanwhile", "v")
				time.Sleep(c.lasts)
				require.NotEmpty(t, b.replica.Status().Trouble)
				require.Equal(t, c.resumed, keptStates(a) == 1)
				r.net.HealAll()
				r.desk.waitInSync("a", "b")
				r.sameState(a, b)
				require.Equal(t, c.resumed, b.journal.First() == first[0], "it has the snapshot that it began with")
			})
		})
	}
}

func TestAStandbyThatBeginsAgainHasOneStateKept(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		loadSlowly(r, a, b)
		for range 3 {
			b.crash()
			b.start()
			time.Sleep(2 * time.Second)
			require.Equal(t, 1, keptStates(a))
		}
	})
}
