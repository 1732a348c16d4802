package e2e

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io/fs"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/testsize"
)

// storedClusters lists the folders that have a cluster.zip, written by [TestStoredCluster_Write]. See testdata/README.md.
var storedClusters = []struct {
	folder      string
	level       protocol.FeatureLevel
	stateFormat byte // of the map's snapshot
	hasCrashes  bool // the registry and the nodes have recorded crashes, and offers are disabled
}{
	{folder: "release-0.12.0", level: 3, stateFormat: 11},
	{folder: "level-4", level: 4, stateFormat: 12},
	{folder: "release-0.13.0", level: 4, stateFormat: 12, hasCrashes: true},
}

// patchedText replaces some dots of a string after the snapshot. From feature level 4, the journal has only a patch for that.
const patchedText = "patched later"

// Every stored cluster has this cache database, and these settings. The first setting is in the registry's snapshot, and
// the second only in its log.
const (
	storedCache       = 2
	snapshottedConfig = "retries=7"
	loggedConfig      = "replace-after=45m0s"
)

const offersDisabledConfig = "offers-disabled=true"

// storedContents is what a release read from its own cluster. It is the archive's contents.json.
type storedContents struct {
	Time   time.Time // when the TTLs were read
	Keys   []storedKey
	Reads  []storedCommand // read every Redis key
	Writes []storedCommand // modify the keys, and read them again
}

// storedKey describes a key of the map.
type storedKey struct {
	Key         quotedBytes
	Value       string // see abbreviate
	Create, Mod uint64
	Version     uint64
	Lease       kv.LeaseID
	TTL         time.Duration // remaining until the key's deadline, if it has one
}

// storedCommand is a Redis command and its reply.
type storedCommand struct {
	Database int
	Words    []quotedBytes
	Reply    string // see abbreviate
}

// quotedBytes is a string that is encoded as a Go literal, because JSON cannot hold invalid UTF-8.
type quotedBytes string

func (q quotedBytes) MarshalText() ([]byte, error) {
	return strconv.AppendQuoteToASCII(nil, string(q)), nil
}

func (q *quotedBytes) UnmarshalText(literal []byte) error {
	text, err := strconv.Unquote(string(literal))
	*q = quotedBytes(text)
	return err
}

// abbreviate quotes a short text, and replaces a long one with its size and hash.
func abbreviate(text string) string {
	if len(text) <= 100 {
		return strconv.QuoteToASCII(text)
	}
	return fmt.Sprintf("%d bytes with SHA-256 %x", len(text), sha256.Sum256([]byte(text)))
}

func TestOldFiles_StoredClusterIsIntact(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, stored := range storedClusters {
		archive := openArchive(t, filepath.Join("testdata", stored.folder, "cluster.zip"))
		var want storedContents
		require.NoError(t, json.Unmarshal(readStored(t, archive, "contents.json"), &want))

		t.Run(stored.folder+"/formats", func(t *testing.T) {
			requireAllFormats(t, archive, stored.stateFormat, want)
			if stored.level >= protocol.LevelRedisWrites {
				requirePatch(t, archive)
			}
			if stored.hasCrashes {
				requireCrashes(t, archive)
			}
		})
		t.Run(stored.folder+"/data directories", func(t *testing.T) {
			f := startCluster(t, withStoredCluster(archive))
			status, err := f.Status(t.Context())
			require.NoError(t, err)
			require.GreaterOrEqual(t, status.FeatureLevel, stored.level)

			// A proxy deletes unused pages, so compare the keys before one starts.
			_, err = f.ConsistentItems(t.Context())
			require.NoError(t, err)
			requireKeys(t, want, f.describeKeys())
			f.requireStoredRegistry()
			if stored.hasCrashes {
				f.requireSettings(offersDisabledConfig)
			}

			proxy := f.connectRedis("shop", binaries.Client)
			proxy.replay(t, want.Reads)

			// The standby's data must work too, and with the latest formats.
			f.mustRun(binaries.Client, "cluster", "finish-upgrade")
			f.roles()
			f.mustRun(binaries.Client, "switchover")
			proxy.replay(t, want.Writes)

			f.joinWith(string(readStored(t, archive, "token")))
		})
		t.Run(stored.folder+"/backup", func(t *testing.T) {
			f := startCluster(t, withSecretsFrom(archive, "backup.jsonl.gz", "shop.login", "audit.login"))
			f.mustRun(binaries.Client, "backup", "restore", filepath.Join(f.Dir(), "backup.jsonl.gz"))
			requireKeys(t, storedContents{Time: want.Time, Keys: restorable(want.Keys)}, restorable(f.describeKeys()))
			f.requireStoredRegistry()

			isCached := func(c storedCommand) bool { return c.Database == storedCache }
			f.connectRedis("shop", binaries.Client).replay(t, slices.DeleteFunc(slices.Concat(want.Reads, want.Writes), isCached))
		})
	}
}

// withStoredCluster starts a cluster on the contents of a cluster.zip.
func withStoredCluster(archive fs.FS) func(*fixture, *cluster.Options) {
	return func(f *fixture, o *cluster.Options) {
		withDataFrom(archive)(f, o)
		withSecretsFrom(archive, "shop.login", "audit.login")(f, o)
	}
}

// describeKeys reads all keys of the map.
func (f *fixture) describeKeys() (keys []storedKey) {
	f.t.Helper()
	lib := f.openLibrary()
	defer lib.Close()
	service, end := lib.Service(0)
	defer end()

	pages, err := service.Range(f.t.Context(), &kv.RangeRequest{End: kv.NoEnd})
	require.NoError(f.t, err)
	defer pages.Close()
	for !pages.Last() {
		entries, err := pages.Next(f.t.Context())
		require.NoError(f.t, err)
		for _, e := range entries {
			key := storedKey{
				Key: quotedBytes(e.Key), Value: abbreviate(e.Value),
				Create: uint64(e.Create), Mod: uint64(e.Mod), Version: e.Version, Lease: e.Lease,
			}
			if e.Lease == kv.DeadlineLease {
				key.TTL, _, err = lib.TTL(f.t.Context(), e.Key)
				require.NoError(f.t, err)
			}
			keys = append(keys, key)
		}
	}
	return keys
}

// requireKeys checks that got has exactly the keys of want, whose TTLs have kept running since.
func requireKeys(t *testing.T, want storedContents, got []storedKey) {
	t.Helper()

	// The age is negative if the host's clock is behind. A TTL then grows in a restore, but not in a restart.
	age := time.Since(want.Time)
	minElapsed, maxElapsed := age-time.Hour, max(0, age)+time.Hour

	for i := range min(len(want.Keys), len(got)) {
		wantKey, gotKey := want.Keys[i], got[i]
		if wantKey.TTL != 0 {
			require.Greater(t, wantKey.TTL-gotKey.TTL, minElapsed, "%q expires late", wantKey.Key)
			require.Less(t, wantKey.TTL-gotKey.TTL, maxElapsed, "%q expires early", wantKey.Key)
			gotKey.TTL = wantKey.TTL
		}
		require.Equal(t, wantKey, gotKey)
	}
	require.Len(t, got, len(want.Keys))
}

// restorable returns what a backup preserves of keys. It omits the keys of a cache, and a restore assigns new
// modification revisions and lease IDs.
func restorable(keys []storedKey) (preserved []storedKey) {
	for _, key := range keys {
		if strings.HasPrefix(string(key.Key), fmt.Sprint(redisformat.DatabasesPrefix, storedCache, "/")) {
			continue
		}

		key.Mod = 0
		if key.Lease != 0 && key.Lease != kv.DeadlineLease {
			key.Lease = 1
		}
		preserved = append(preserved, key)
	}
	return preserved
}

// requireStoredRegistry checks the settings, and that the login files grant exactly their former permissions.
func (f *fixture) requireStoredRegistry() {
	f.t.Helper()
	f.requireSettings(snapshottedConfig, loggedConfig)
	for _, user := range []string{"shop", "audit"} {
		f.await(user+" can read", func() bool { return f.runAs(user, "get", "native") == 0 })
	}
	require.Equal(f.t, problem.ExitRejected, f.runAs("shop", "user", "remove", "audit"))
	require.Equal(f.t, problem.ExitRejected, f.runAs("audit", "put", "native", "changed"))
}

// replay sends the commands, and requires the stored replies.
func (c redisConn) replay(t *testing.T, commands []storedCommand) {
	t.Helper()
	require.NotEmpty(t, commands)
	for _, command := range commands {
		require.Equal(t, command.Reply, c.describeReply(t, command), "%.40q in database %d", command.Words, command.Database)
	}
}

// describeReply sends a command that has to succeed, and returns its reply in the form of [storedCommand.Reply].
func (c redisConn) describeReply(t *testing.T, command storedCommand) string {
	t.Helper()
	var args redis.Args
	for _, word := range command.Words[1:] {
		args = append(args, string(word))
	}
	c.must(t, "SELECT", command.Database)
	return abbreviate(formatReply(c.must(t, string(command.Words[0]), args...)))
}

func formatReply(reply any) string {
	switch reply := reply.(type) {
	case []byte:
		return fmt.Sprintf("%d:%s", len(reply), reply)
	case []any:
		var elements []string
		for _, element := range reply {
			elements = append(elements, formatReply(element))
		}
		return fmt.Sprint(elements)
	}
	return fmt.Sprint(reply)
}

// joinWith starts a third node with the secret in a join token, and waits until it is in sync. It stands in for
// understudy join, which needs a whole machine at the token's addresses.
func (f *fixture) joinWith(text string) {
	f.t.Helper()
	token, err := setup.ParseToken(text)
	require.NoError(f.t, err)
	require.Len(f.t, token.Monitors, 1)
	require.Len(f.t, token.Nodes, 2)

	free, err := cluster.FreeAddresses(f.t.Context(), 1)
	require.NoError(f.t, err)
	node := exec.CommandContext(f.t.Context(), binaries.Appnode, "-name", "app3", "-listen", free[0], "-data", f.DataDir("app3"),
		"-monitors", strings.TrimPrefix(f.MonitorURL(), "http://"), "-secret-file", f.tempFile("secret", strings.Join(token.Secret, "\n")))
	start(f.t, node, (*exec.Cmd).Start)

	f.mustRun(binaries.Client, "config", "set", "replication-factor=3")
	f.awaitInSync("app1", "app2", "app3")
}

// requireAllFormats checks that an archive contains the formats for which it is stored.
func requireAllFormats(t *testing.T, archive fs.FS, stateFormat byte, contents storedContents) {
	t.Helper()
	registrySnapshots, err := fs.Glob(archive, "m1/snapshots/*/state.bin")
	require.NoError(t, err)
	require.Len(t, registrySnapshots, 1)
	registry := string(readStored(t, archive, registrySnapshots[0]))
	require.Contains(t, registry, `"shop"`)
	require.NotContains(t, registry, `"audit"`, "the log has no command after the snapshot")

	for _, node := range []string{"app1", "app2"} {
		state := snapshotState(readStored(t, archive, node+"/maps/0/snapshot"))
		_, sizeBytes := binary.Uvarint(state)
		require.Equal(t, stateFormat, state[sizeBytes+1], "the format follows the first block's size and kind")

		m, err := store.DecodeMap(bytes.NewReader(state))
		require.NoError(t, err)
		view := m.ReadView()
		require.Subset(t, deletionCauses(t, view), []kv.Cause{kv.Requested, kv.Expired, kv.Evicted, kv.Flushed})

		// These roots lead to ordinary pages, overflow pages, a large member and consumer groups.
		for key, version := range map[string]byte{
			"paged:hash":   redisformat.Version,
			"large:string": redisformat.OverflowVersion,
			"large:hash":   redisformat.OverflowVersion,
			"large:zset":   redisformat.ExtendedVersion,
			"paged:stream": redisformat.ExtendedVersion,
		} {
			root, found := view.Get(key)
			require.True(t, found && redisformat.IsRoot(key, root.Value), key)
			require.Equal(t, version, root.Value[redisformat.VersionOffset], key)
			require.True(t, contents.hasPages(root), key)
		}

		_, found := view.Get("later:string")
		require.False(t, found, "the journal has no record after the snapshot")
	}
}

// requirePatch checks that a journal has [patchedText], but not the value around it.
func requirePatch(t *testing.T, archive fs.FS) {
	t.Helper()
	files, err := fs.Glob(archive, "app1/maps/0/*")
	require.NoError(t, err)

	var journal []byte
	for _, file := range files {
		journal = append(journal, readStored(t, archive, file)...)
	}
	require.True(t, bytes.Contains(journal, []byte(patchedText)))
	require.False(t, bytes.Contains(journal, []byte("..."+patchedText)))
}

// requireCrashes checks that the registry's snapshot, its log and a node's identity each have the fields of a crash.
func requireCrashes(t *testing.T, archive fs.FS) {
	t.Helper()
	snapshots, err := fs.Glob(archive, "m1/snapshots/*/state.bin")
	require.NoError(t, err)

	for file, field := range map[string]string{
		snapshots[0]:         `"crashed_at"`,
		"m1/registry.db":     `"primary_crashed"`,
		"app1/identity.json": `"crashed_at"`,
	} {
		require.True(t, bytes.Contains(readStored(t, archive, file), []byte(field)), "%s lacks %s", file, field)
	}
}

// hasPages reports whether the collection with the given root has a page in database 0.
func (c storedContents) hasPages(root *kv.Entry) bool {
	id := binary.BigEndian.Uint64([]byte(root.Value[redisformat.IDOffset:]))
	return slices.ContainsFunc(c.Keys, func(k storedKey) bool {
		_, owner, _, _, isPage := redisformat.ParsePageKey(string(k.Key))
		return isPage && owner == id
	})
}

// snapshotState returns the map's state in a snapshot file, whose layout is in appnode/internal/journal.
func snapshotState(file []byte) (state []byte) {
	const headerBytes = 24
	rest := file[headerBytes:]
	next := func() []byte {
		end := 4 + binary.LittleEndian.Uint32(rest)
		chunk := rest[4:end]
		rest = rest[end:]
		return chunk
	}

	next() // the metadata
	for chunk := next(); len(chunk) > 0; chunk = next() {
		state = append(state, chunk...)
	}
	return state
}

// deletionCauses returns the cause of each deletion in the view's history, which must be complete.
func deletionCauses(t *testing.T, view *store.ReadView) (causes []kv.Cause) {
	t.Helper()
	var scratch []*store.Run
	for watch := (kv.WatchRequest{End: kv.NoEnd, After: 1, Summary: true}); watch.After < view.Header().Revision; {
		events, err := view.Metered(nil).Watch(&watch, 1, &scratch)
		require.NoError(t, err)
		for _, event := range events.Items {
			watch.Advance(&event)
			for _, e := range event.Entries {
				if e.Deleted() {
					causes = append(causes, e.Cause)
				}
			}
		}
		watch.After = max(watch.After, events.ScannedRev)
	}
	return causes
}
