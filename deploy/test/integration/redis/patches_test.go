package redis

import (
	"bytes"
	"crypto/subtle"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
)

// journalBytes returns the size of the records in a node's active segment.
func (c offerCluster) journalBytes(node string) (size int) {
	require.NoError(c.T, c.Nodes.ByName[node].Mem.Corrupt(c.Disks.FilePath(node, framework.ActiveSegment), func(b []byte) []byte {
		size = len(bytes.TrimRight(b, "\x00"))
		return b
	}))
	return size
}

func TestPatches_KeepRecordsSmall(t *testing.T) {
	framework.SkipInShortSuite(t)
	for _, isDisabled := range []bool{false, true} {
		t.Run(fmt.Sprint("offers disabled: ", isDisabled), func(t *testing.T) {
			withOfferCluster(t, func(t *testing.T, c offerCluster) {
				c.disableOffers(isDisabled)
				r := c.proxies[0].Redis()
				hash, board := []string{"HSET", "hash"}, []string{"ZADD", "board"}
				for i := range 600 {
					hash = append(hash, fmt.Sprint("page:", i), "1000")
					board = append(board, fmt.Sprint(i*7919%600), fmt.Sprintf("player:%020d", i))
				}
				r.Pipeline(hash, board, []string{"SETBIT", "bits", "99999", "1"})
				for range 30 {
					r.DoLine("XADD stream * field value")
				}

				_, standby := c.Roles()
				for command, limit := range map[string]int{
					"HINCRBY hash page:300 1":                  400,
					"ZADD board 5 player:00000000000000000300": 1000,
					"SETBIT bits 50000 1":                      400,
					"XADD stream * field value":                400,
				} {
					before := c.journalBytes(standby)
					require.False(t, framework.IsRedisError(r.DoLine(command)))
					written := c.journalBytes(standby) - before
					require.Positive(t, written, command)
					require.Less(t, written, limit, command)
				}

				// A backup has whole values.
				reads := [][]string{{"HGETALL", "hash"}, {"ZRANGE", "board", "0", "-1"}, {"GET", "bits"}, {"XRANGE", "stream", "-", "+"}}
				want := r.Pipeline(reads...)
				backups := c.Clients.Backup()
				file, _ := backups.MustSave(protocol.DefaultMapName)
				r.DoLine("DEL hash board bits stream")
				backups.MustRestore(file, backup.Target{Map: protocol.DefaultMapName, Replace: true})
				require.Equal(t, want, c.proxies[1].Redis().Pipeline(reads...))
			})
		})
	}
}

// A standby's value differs from the primary's, although its record still has the right checksum. The standby must never serve
// the result of a patch on that value, and must get a new replica without help.
func TestPatchMismatch_QuarantinesReplica(t *testing.T) {
	framework.SkipInShortSuite(t)
	const marker = "base of a patch"
	crcPolynomial := []byte{0xf1, 0x76, 0xec, 0x05, 0x01} // Adding it anywhere changes no CRC-32C.

	for _, isFoundAtStartup := range []bool{false, true} {
		t.Run(fmt.Sprint("at startup: ", isFoundAtStartup), func(t *testing.T) {
			withOfferCluster(t, func(t *testing.T, c offerCluster) {
				primary, standby := c.Roles()
				r := c.proxies[0].Redis()
				padding := strings.Repeat(".", 1000)
				r.Do("SET", "k", marker+padding)
				patch := func() { require.Equal(t, "1015", r.DoLine("SETRANGE k 0 BAS")) }

				if isFoundAtStartup {
					patch()
					r.DoLine("SET later record") // It tells a restart that the patch is committed.
				}
				c.Nodes.Stop(standby)
				segment := c.Disks.FilePath(standby, framework.ActiveSegment)
				require.NoError(t, c.Nodes.ByName[standby].Mem.Corrupt(segment, func(b []byte) []byte {
					value := b[bytes.Index(b, []byte(marker)):]
					subtle.XORBytes(value, value, crcPolynomial)
					return b
				}))

				c.Nodes.Start(standby)
				if !isFoundAtStartup {
					c.WaitInSync(primary, standby)
					patch()
				}
				c.Eventually("the replica is quarantined", func() bool { return c.Disks.CountFiles(standby, "/data/aside") > 0 })
				c.WaitInSync(primary, standby)

				c.Nodes.Crash(primary)
				time.Sleep(time.Second)
				require.Contains(t, c.proxies[1].Redis().Do("GET", "k"), "BASe of a patch"+padding)
			})
		})
	}
}
