package consensus

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"
)

func TestANewerSnapshotIsNotPassedOver(t *testing.T) {
	for newer, says := range map[string]string{
		`{"format":2,"registry":[]}`:            "has format 2, and this release reads format 1: install",
		`{"format":1,"registry":{"shards":[]}}`: `unknown field "shards"): install`,
		`{"format":1,"registry":{"level":1}}`:   "the cluster uses feature level 1",
	} {
		o := testOptions(someRegistry(t, 1))
		snapshots, err := openSnapshots(o)
		require.NoError(t, err)
		for i, text := range []string{`{"format":1,"registry":{}}`, newer} {
			sink, err := snapshots.Create(raft.SnapshotVersionMax, uint64(i+1), 1, raft.Configuration{}, 1, nil)
			require.NoError(t, err)
			_, err = sink.Write([]byte(text))
			require.NoError(t, err)
			require.NoError(t, sink.Close())
		}
		_, err = Open(t.Context(), o)
		require.ErrorContains(t, err, says)
		kept, err := os.ReadDir(filepath.Join(o.Dir, snapshotDir))
		require.NoError(t, err)
		require.Len(t, kept, 2)
	}
}

func TestANewerLogIsNotSetAside(t *testing.T) {
	o := testOptions(someRegistry(t, 1))
	store, err := openStore(t.Context(), o)
	require.NoError(t, err)
	require.NoError(t, store.Set([]byte(keyIdentity), []byte(`{"format":2,"name":{}}`)))
	require.NoError(t, store.DeleteRange(1, 2)) // this version finds no snapshot of them
	require.NoError(t, store.Close())
	_, err = Open(t.Context(), o)
	require.ErrorContains(t, err, "install the version that wrote it")
	require.NoDirExists(t, filepath.Join(o.Dir, asideDir))
}
