package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// openWithPeers opens a store that is to be bootstrapped together with a peer.
func openWithPeers(t *testing.T, dir string) *Store {
	t.Helper()
	o := testOptions(dir)
	o.Address, o.Peers = "m1:80", []Peer{{"m1", "m1:80"}, {"m2", "m2:80"}}
	store, err := Open(t.Context(), o)
	require.NoError(t, err)
	return store
}

func selfMember(store *Store) Member { return Member{Name: "m1", ID: store.id(), Address: "m1:80"} }

func TestOpen_DoesNotBootstrapWithPeers(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		store := openWithPeers(t, dir)
		time.Sleep(time.Minute)
		require.False(t, store.hasRaftState())
		require.Empty(t, store.members())
		require.False(t, store.IsLeader())
		require.False(t, store.CaughtUpWithLeader())
		require.Empty(t, store.State().Cluster)
		require.Empty(t, store.leaderAddress())

		require.NoError(t, store.bootstrap([]Member{selfMember(store)}))
		require.True(t, store.hasRaftState())
		require.Error(t, store.bootstrap([]Member{selfMember(store)}), "a store can be bootstrapped only once")
		time.Sleep(2 * time.Second)
		require.True(t, store.IsLeader())
		require.False(t, store.CaughtUpWithLeader(), "a leader follows no one")
		require.Equal(t, "m1", store.members()[0].Name)
		require.NoError(t, store.Close())
		require.ErrorIs(t, store.bootstrap([]Member{selfMember(store)}), ErrClosed)
	})
	synctest.Test(t, func(t *testing.T) {
		store := openWithPeers(t, dir)
		require.True(t, store.hasRaftState(), "the Raft state must survive a restart")
		require.NoError(t, store.Close())
	})
}

// A crash between the two bootstrap writes leaves a term without a log, which is discarded. Any other term is kept,
// because peers may have seen it.
func TestOpen_DiscardsPartialBootstrap(t *testing.T) {
	for name, test := range map[string]struct {
		term, vote uint64
		hasState   bool
	}{
		"nothing":           {},
		"partial bootstrap": {term: 1},
		"voted":             {term: 2, vote: 2, hasState: true},
		"saw later terms":   {term: 7, hasState: true},
		"voted in term 1":   {term: 1, vote: 1, hasState: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			store, err := openLog(t.Context(), Options{Dir: dir})
			require.NoError(t, err)
			if test.term > 0 {
				require.NoError(t, store.SetUint64([]byte(keyTerm), test.term))
			}
			if test.vote > 0 {
				require.NoError(t, store.SetUint64([]byte(keyVoteTerm), test.vote))
			}
			require.NoError(t, store.Close())
			synctest.Test(t, func(t *testing.T) {
				store := openWithPeers(t, dir)
				require.Equal(t, test.hasState, store.hasRaftState())
				require.NoError(t, store.Close())
			})
		})
	}
}

func TestTransferLeadership_FailsWithoutOtherVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(t.TempDir()))
		defer func() { require.NoError(t, store.Close()) }()
		require.ErrorContains(t, store.TransferLeadership(t.Context(), ""), "no other voter")
		require.True(t, store.IsLeader())
	})
}

func TestProgress_SurvivesRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		store := openLeader(t, testOptions(dir))
		_, err := store.Apply(t.Context(), eventCommand(1))
		require.NoError(t, err)
		progress := store.progress()
		require.Positive(t, progress.Term)
		require.Positive(t, progress.Commit)
		require.NoError(t, store.Close())

		store = openLeader(t, testOptions(dir))
		defer func() { require.NoError(t, store.Close()) }()
		require.True(t, store.hasReached(progress), "progress must survive a restart")
		require.False(t, store.hasReached(wire.LogProgress{Term: 1, Commit: 1000}))
		require.False(t, store.hasReached(wire.LogProgress{Term: 1000, Commit: 1}))
	})
}

// The peers' progress survives a restart. Only the highest values are kept, and only for members.
func TestObservedProgress_PersistsMaximumPerMember(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		store := openWithPeers(t, dir)
		require.NoError(t, store.bootstrap([]Member{selfMember(store), {Name: "m2", ID: "m2-x", Address: "m2:80"}}))
		require.Empty(t, store.observedProgress())
		store.recordProgress(map[string]wire.LogProgress{"m2-x": {Term: 2, Commit: 9}, "m9-x": {Term: 9, Commit: 9}, store.id(): {Term: 9, Commit: 9}})
		store.recordProgress(map[string]wire.LogProgress{"m2-x": {Term: 3, Commit: 5}})
		require.NoError(t, store.saveProgress())
		require.NoError(t, store.Close())
		store.recordProgress(map[string]wire.LogProgress{"m2-x": {Term: 4}})
		require.ErrorIs(t, store.saveProgress(), ErrClosed)
	})
	synctest.Test(t, func(t *testing.T) {
		store := openWithPeers(t, dir)
		require.Equal(t, map[string]wire.LogProgress{"m2-x": {Term: 3, Commit: 9}}, store.observedProgress())
		require.NoError(t, store.Close())
	})
}

func TestOpen_RequiresConfirmedMove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t.TempDir())
		run := func(address, movedFrom string) {
			o.Address, o.MovedFrom = address, movedFrom
			require.NoError(t, openLeader(t, o).Close())
		}
		requireRejected := func(address, movedFrom, recorded string) {
			o.Address, o.MovedFrom = address, movedFrom
			s, err := Open(t.Context(), o)
			if err == nil {
				require.NoError(t, s.Close())
			}
			require.ErrorIs(t, err, MovedError{Recorded: recorded, Current: address})
		}
		run("a:80", "")
		requireRejected("b:80", "", "a:80")
		requireRejected("a:81", "", "a:80")
		requireRejected("b:80", "c:80", "a:80")
		run("a:80", "")

		run("b:80", "a:80")
		requireRejected("c:80", "a:80", "b:80") // A clone has inherited the flag.
		requireRejected("a:80", "a:80", "b:80")
		run("b:80", "a:80")
		run("b:80", "")
	})
}

// The peers record m3 at a translated address and cannot reach its own, so a restart looks like a move.
func TestOpen_RequiresTranslatedAddressToBeAdvertised(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		peers := []string{"m1", "m2", "m3"}
		f.start("m1", peers...)
		f.start("m2", peers...)
		m3 := f.open("m3", "m3", peers...)
		m3.Address = "inside:80"
		f.run(m3)
		require.True(t, eventually(3*roundInterval, m3.IsVoter))
		f.stop("m3")

		_, err := Open(t.Context(), m3.Options)
		require.ErrorIs(t, err, MovedError{Recorded: "m3:80", Current: "inside:80"})
		require.ErrorContains(t, err, "--advertise and --peers", "the monitor rejects a change of only one of them")
		require.True(t, f.start("m3", peers...).IsVoter())
	})
}
