package operations

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/disk"
)

// The numbers of docs/erasing-data.md. The day is shorter here, because virtual time is not free.
const (
	sweepWait        = time.Minute
	fillerNames      = 3000
	fillerNameDigits = 8000
	rewriteInterval  = 14 * time.Minute
)

// Strings that occur only in the data to erase.
const (
	erasedKey      = "marker-in-key-name"
	erasedValue    = "marker-in-value"
	erasedField    = "marker-in-hash-field"
	erasedResponse = "marker-in-response"
)

// TestErasure_RemovesDeletedDataFromBothNodes follows docs/erasing-data.md while an application keeps writing.
func TestErasure_RemovesDeletedDataFromBothNodes(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)

	// Use the snapshot interval and history of a node with 1 GiB, or step 2 alone would displace the journal.
	o := framework.PairOptions{
		Map: "shop",
		Node: func(_ string, o *appnode.Options) {
			o.SnapshotBytes = appnode.DefaultOptions().SnapshotBytes
			o.HistoryBytes = 62 << 20
			o.RewriteInterval = rewriteInterval
		},
	}

	framework.WithProxiedPair(t, o, func(t *testing.T, p *framework.ProxiedPair) {
		markers := []string{erasedKey, erasedValue, erasedField, erasedResponse}
		operator := p.RedisAt(p.Primary)
		stopWriting := startOrders(t, p.RedisAt(p.Standby))

		require.Equal(t, "OK", operator.Do("SET", erasedKey, erasedValue))
		require.Equal(t, "OK", operator.Do("SET", "token", erasedResponse))
		require.Equal(t, "2", operator.Do("HSET", "customers", erasedField, "1", "other", "2"))

		// Step 1. The first deletion's client never writes again, so the previous value stays in the deduplication cache.
		p.Clients.Backup().Do("shop", kv.Op{Kind: kv.OpDelete, Key: "token", Prev: true})
		require.Equal(t, "1", operator.Do("HDEL", "customers", erasedField))
		require.Equal(t, "1", operator.Do("DEL", erasedKey))
		time.Sleep(sweepWait)
		requireOnBothNodes(p, markers)

		// Step 2 removes the names from the history, but not from the journal.
		for i := range fillerNames {
			require.Equal(t, "OK", operator.Do("SETEX", fmt.Sprintf("erase-%0*d", fillerNameDigits, i), "1", "x"))
		}
		requireOnBothNodes(p, markers)

		// Steps 3 and 4.
		time.Sleep(rewriteInterval)
		for _, node := range p.Nodes.Names() {
			require.Empty(t, searchDataDir(p, node, markers), node)
		}

		// The remaining files of both nodes still contain every acknowledged write.
		orders := stopWriting()
		require.Greater(t, orders, 50)
		for _, node := range p.Nodes.Names() {
			p.Nodes.Crash(node)
		}
		for _, node := range p.Nodes.Names() {
			p.Nodes.Start(node)
		}
		for range p.Nodes.Names() {
			p.WaitHealthy()
			state := p.Clients.Backup().State("shop")
			for i := range orders {
				require.Equal(t, strconv.Itoa(i), state[fmt.Sprint("order:", i)])
			}
			require.Contains(t, state["customers"], "other")
			p.Admin.Switchover()
		}
	})
}

// startOrders writes the keys order:0, order:1 and so on, until stop returns how many were acknowledged.
func startOrders(t *testing.T, client framework.RedisClient) (stop func() int) {
	var (
		writer sync.WaitGroup
		count  int
	)
	done := make(chan struct{})
	writer.Go(func() {
		for {
			if reply := client.Do("SET", fmt.Sprint("order:", count), strconv.Itoa(count)); reply != "OK" {
				t.Errorf("order %d failed: %v", count, reply)
				return
			}
			count++
			select {
			case <-done:
				return
			case <-time.After(time.Second):
			}
		}
	})

	stop = sync.OnceValue(func() int {
		close(done)
		writer.Wait()
		return count
	})
	t.Cleanup(func() { stop() })
	return stop
}

// requireOnBothNodes fails the test unless each node's data directory contains every marker.
func requireOnBothNodes(p *framework.ProxiedPair, markers []string) {
	p.T.Helper()
	for _, node := range p.Nodes.Names() {
		require.Len(p.T, searchDataDir(p, node, markers), len(markers), node)
	}
}

// searchDataDir returns the files in a node's data directory that contain each marker. It omits markers that it does not find.
func searchDataDir(p *framework.ProxiedPair, node string, markers []string) map[string][]string {
	files := p.Nodes.ByName[node].Mem
	found := map[string][]string{}
	for _, name := range framework.ListFiles(p.T, files, "/data") {
		contents, err := disk.ReadFile(files, "search", name)
		if errors.Is(err, fs.ErrNotExist) { // The running node has deleted it.
			continue
		}
		require.NoError(p.T, err)

		for _, marker := range markers {
			if bytes.Contains(contents, []byte(marker)) {
				found[marker] = append(found[marker], name)
			}
		}
	}
	return found
}
