package consensus

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestWhatAVoterHolds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		r := openLeading(t, testOptions(dir))
		_, err := r.Apply(t.Context(), note(1))
		require.NoError(t, err)
		held := r.held()
		require.Positive(t, held.Term)
		require.Positive(t, held.Entry)
		require.NoError(t, r.Close())

		r = openLeading(t, testOptions(dir))
		defer func() { require.NoError(t, r.Close()) }()
		require.True(t, r.holds(held), "over a restart")
		require.False(t, r.holds(wire.Held{Term: 1, Entry: 1000}))
		require.False(t, r.holds(wire.Held{Term: 1000, Entry: 1}))
	})
}

// What the other monitors had is kept over a restart: the highest values, and only
// those of members.
func TestWhatOthersHeld(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		r := several(t, dir)
		require.NoError(t, r.create([]Member{self(r), {Name: "m2", ID: "m2-x", Address: "m2:80"}}))
		require.Empty(t, r.knownLogs())
		require.NoError(t, r.keepLogs(map[string]wire.Held{"m2-x": {Term: 2, Entry: 9}, "m9-x": {Term: 9, Entry: 9}, r.id(): {Term: 9, Entry: 9}}))
		require.NoError(t, r.keepLogs(map[string]wire.Held{"m2-x": {Term: 3, Entry: 5}}))
		require.NoError(t, r.Close())
		require.ErrorIs(t, r.keepLogs(map[string]wire.Held{"m2-x": {Term: 4}}), ErrClosed)
	})
	synctest.Test(t, func(t *testing.T) {
		r := several(t, dir)
		require.Equal(t, map[string]wire.Held{"m2-x": {Term: 3, Entry: 9}}, r.knownLogs())
		require.NoError(t, r.Close())
	})
}
