package framework

import (
	"bytes"
	"fmt"
	"maps"
	"strings"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// BackupClient takes and restores backups as the CLI does.
type BackupClient struct {
	backup.Cluster
	C   *Cluster
	Lib *understudy.Client
}

// OnHalfway arranges for fn to be called once, halfway through the given phase for the named map.
func (b *BackupClient) OnHalfway(phase, name string, fn func()) {
	called := false
	b.C.T.Cleanup(func() { require.True(b.C.T, called) })
	b.Progress = func(d, n string, done, total int) {
		if !called && d == phase && n == name && done > total/2 {
			called = true
			fn()
		}
	}
}

func (b *BackupClient) mapClient(name string) *understudy.Client {
	b.C.T.Helper()
	m, err := b.Lib.Map(b.C.T.Context(), name)
	require.NoError(b.C.T, err)
	return m
}

// Do applies ops to the named map in one transaction. They may concern the Redis layer's internal keys.
func (b *BackupClient) Do(name string, ops ...kv.Op) *kv.TxnResult {
	b.C.T.Helper()
	res, err := b.mapClient(name).Txn(collection.WithRawAccess(b.C.T.Context()), kv.Txn{Then: ops})
	require.NoError(b.C.T, err)
	return res
}

// Fill writes enough data to span several pages and restore steps, and returns the map's contents.
func (b *BackupClient) Fill(name, letter string) map[string]string {
	for i := range 20 {
		b.Do(name, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k\xff", i), Value: strings.Repeat(letter, 30_000)})
	}
	return b.State(name)
}

// State returns the contents of the named map.
func (b *BackupClient) State(name string) map[string]string {
	b.C.T.Helper()
	state, err := b.mapClient(name).State(b.C.T.Context())
	require.NoError(b.C.T, err)
	return state
}

// RequireState asserts the contents of the named map.
func (b *BackupClient) RequireState(name string, want map[string]string) {
	b.C.T.Helper()
	require.True(b.C.T, maps.Equal(want, b.State(name)), "contents of map %s", name)
}

// MustSave returns a backup of the named map.
func (b *BackupClient) MustSave(name string) ([]byte, backup.Result) {
	b.C.T.Helper()
	var file bytes.Buffer
	res, err := b.Save(b.C.T.Context(), &file, name)
	require.NoError(b.C.T, err)
	return file.Bytes(), res
}

// MustRestore restores file, and returns the result for its first map.
func (b *BackupClient) MustRestore(file []byte, to backup.Target) backup.Map {
	b.C.T.Helper()
	res, err := b.Restore(b.C.T.Context(), bytes.NewReader(file), to)
	require.NoError(b.C.T, err)
	return res.Maps[0]
}

// ReplaceDefault restores a backup over the default map.
var ReplaceDefault = backup.Target{Map: "default", Replace: true}
