package consensus

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// someRegistry returns a closed directory with n notes.
func someRegistry(t *testing.T, n int) string {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		r := openLeading(t, testOptions(dir))
		for i := range n {
			_, err := r.Apply(t.Context(), note(i))
			require.NoError(t, err)
		}
		require.NoError(t, r.Close())
	})
	return dir
}

func TestDamagedIdentity(t *testing.T) {
	dir := someRegistry(t, 1)
	for name, c := range map[string]struct{ text, want string }{
		"cut off":        {`{"format":1,"na`, "damaged"},
		"without uuid":   {`{"format":1,"name":"m1"}`, "must hold a name and a uuid"},
		"another format": {`{"format":2,"name":"m1","uuid":"u"}`, "format 2"},
	} {
		t.Run(name, func(t *testing.T) {
			store, err := openStore(t.Context(), Options{Dir: dir})
			require.NoError(t, err)
			require.NoError(t, store.Set([]byte(keyIdentity), []byte(c.text)))
			require.NoError(t, store.Close())
			_, err = Open(t.Context(), testOptions(dir))
			require.ErrorContains(t, err, c.want)
		})
	}
}

// A log without an identity was written by another release.
func TestALogWithoutAnIdentity(t *testing.T) {
	dir := t.TempDir()
	store, err := openStore(t.Context(), Options{Dir: dir})
	require.NoError(t, err)
	require.NoError(t, store.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogNoop}))
	require.NoError(t, store.Close())
	_, err = Open(t.Context(), testOptions(dir))
	require.ErrorContains(t, err, "another release wrote it")
}

func TestCutOffLog(t *testing.T) {
	dir := someRegistry(t, 3)
	path := filepath.Join(dir, LogFile)
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	for size := 1; size < len(whole); size += 4096 - 7 {
		require.NoError(t, os.WriteFile(path, whole[:size], 0o600))
		openDamaged(t, dir, fmt.Sprintf("cut at %d", size), 3)
	}
}

func TestOverwrittenLog(t *testing.T) {
	dir := someRegistry(t, 3)
	path := filepath.Join(dir, LogFile)
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	refused := 0
	random := rand.New(rand.NewPCG(1, 2))
	for range 60 {
		garbled := append([]byte(nil), whole...)
		at := random.IntN(len(whole))
		for i := at; i < min(at+1+random.IntN(64), len(whole)); i++ {
			garbled[i] = byte(random.Uint32())
		}
		require.NoError(t, os.WriteFile(path, garbled, 0o600))
		if openDamaged(t, dir, fmt.Sprintf("overwritten at %d", at), 3) {
			refused++
		}
	}
	require.Positive(t, refused)
}

// openDamaged opens a damaged directory and reads the log. Either the directory is
// refused with a reason, or the log has every note.
func openDamaged(t *testing.T, dir, what string, want int) (refused bool) {
	t.Helper()
	store, err := openStore(t.Context(), Options{Dir: dir})
	if err != nil {
		require.ErrorContains(t, err, dir, what)
		return true
	}
	defer func() { _ = store.Close() }() // a part that was not read may be damaged
	if err := guard(func() error { return checkLog(store, protocol.Program{}) }); err != nil {
		return true
	}
	m := newMachine(protocol.Program{}, func(registry.Registry) {})
	first, err := store.FirstIndex()
	require.NoError(t, err, what)
	last, err := store.LastIndex()
	require.NoError(t, err, what)
	for i := first; i <= last; i++ {
		var l raft.Log
		require.NoError(t, store.GetLog(i, &l), what)
		if l.Type == raft.LogCommand {
			m.Apply(&l)
		}
	}
	require.NoError(t, m.err(), what)
	require.Equal(t, upTo(want), notes(*m.state.Load()), what)
	return false
}

func TestUnreadableEntryIsFatal(t *testing.T) {
	for name, data := range map[string][]byte{
		"short":           {format, 0},
		"another format":  entry(t, 9, `{}`),
		"no JSON":         entry(t, format, `{"note":`),
		"wrong checksum":  append(entry(t, format, `{}`), ' '),
		"a later command": entry(t, format, `{"split_map":{}}`),
		"a later field":   entry(t, format, `{"note":{"urgent":true}}`),
		"a later level":   entry(t, format, `{"raise_level":1}`),
		"wrong JSON type": entry(t, format, `[]`),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := openLeading(t, testOptions(t.TempDir()))
				before, err := r.Apply(t.Context(), note(0))
				require.NoError(t, err)
				require.NoError(t, r.raft.Apply(data, 0).Error())
				<-r.Failed()
				require.ErrorContains(t, r.Err(), "log entry")

				_, err = r.Apply(t.Context(), note(1))
				require.ErrorIs(t, err, r.Err())
				require.Equal(t, before, r.State(), "nothing is applied beyond the entry")
				require.Error(t, r.raft.Snapshot().Error(), "the log with the entry is kept")
				require.NoError(t, r.Close())
				require.False(t, r.Leader())

				_, err = Open(t.Context(), r.opt)
				require.ErrorContains(t, err, "read log entry")
			})
		})
	}
}

// entry returns a log entry with a valid checksum.
func entry(t *testing.T, version byte, body string) []byte {
	t.Helper()
	data, err := encodeCommand(registry.Command{})
	require.NoError(t, err)
	sum := checksum([]byte(body))
	copy(data, []byte{version, byte(sum >> 24), byte(sum >> 16), byte(sum >> 8), byte(sum)})
	return append(data[:entryHeader], body...)
}
