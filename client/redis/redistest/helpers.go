package redistest

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

// This file has the values, commands and faults that the tests of several packages use.

// MiB is a mebibyte.
const MiB = 1 << 20

// Blob returns a text whose overflow pages all differ.
func Blob(size int) string { return strings.Repeat("abcdefghijklm", size/13+1)[:size] }

// CallWith sends a command in which each "@" stands for value. It abbreviates value in the reply in the same way.
func (c *Client) CallWith(value, command string) string {
	args := strings.Fields(command)
	for i := range args {
		if args[i] == "@" {
			args[i] = value
		}
	}
	return problem.Truncate(strings.ReplaceAll(c.Call(args...), `"`+value+`"`, "@"), 300)
}

// RunWith is like [Client.Run] for [Client.CallWith].
func (c *Client) RunWith(value, transcript string) {
	c.T.Helper()
	for line := range strings.Lines(strings.TrimSpace(transcript)) {
		command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
		got := c.CallWith(value, command)
		if prefix, isPrefix := strings.CutSuffix(want, "..."); !isPrefix || !strings.HasPrefix(got, prefix) {
			require.Equal(c.T, want, got, command)
		}
	}
}

// Numbered returns a distinct element of 100 bytes.
func Numbered(i int) string { return fmt.Sprintf("%06d%094d", i, 0) }

// Fill adds count elements with RPUSH, SADD, HSET or ZADD.
func (c *Client) Fill(command, key string, count int) {
	for first := 0; first < count; first += 5000 {
		args := []string{command, key}
		for i := first; i < min(first+5000, count); i++ {
			if command == "HSET" || command == "ZADD" {
				args = append(args, fmt.Sprint(i))
			}
			args = append(args, Numbered(i))
		}
		require.Regexp(c.T, `^\d+$`, c.Call(args...))
	}
}

// InternalKeys returns the first keys with a prefix in the folder of database 0.
func (f *Fixture) InternalKeys(prefix string) (keys []string) {
	prefix = string(redisformat.DatabaseFolder(0)) + prefix
	res, err := f.Map.Range(f.T.Context(), &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), KeysOnly: true})
	require.NoError(f.T, err)
	for _, e := range res.Entries {
		keys = append(keys, e.Key)
	}
	return keys
}

// IncrementScript returns a script that increments the keys, and returns the last sum.
func IncrementScript(keys ...string) string {
	return fmt.Sprintf(`EVAL "local n; for _, k in ipairs(KEYS) do n = redis.call('incr', k) end; return n" %d %s`,
		len(keys), strings.Join(keys, " "))
}

// Reserve is the size of the reserve that [Fixture.LimitToCurrentSize] sets.
const Reserve = 64 << 10

// LimitToCurrentSize makes the map full, with an unused reserve.
func (f *Fixture) LimitToCurrentSize() {
	view, _ := f.Map.State()
	f.Map.LimitBytes(view.Bytes())
	f.Map.SetReserve(Reserve)
}

// JoinReplies waits for the replies of [Client.DoAsync], and joins them with semicolons.
func JoinReplies(replies []<-chan string) string {
	var texts []string
	for _, r := range replies {
		texts = append(texts, <-r)
	}
	return strings.Join(texts, "; ")
}

// TruncatingService responds to writes as the deduplication cache does after a failover.
type TruncatingService struct{ kv.Service }

// Txn implements [kv.Service].
func (s TruncatingService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := s.Service.Txn(ctx, t)
	if err == nil && t.Writes() && res.Outcome.Size() > 1<<20 {
		res.Outcome = kv.Outcome{Succeeded: res.Succeeded, Truncated: true}
	}
	return res, err
}

// StartBlocked sends a command on a new connection, and gives it time to block.
func (p *Proxy) StartBlocked(command string) *Client {
	c := p.Connect()
	c.Send(command + "\r\n")
	time.Sleep(10 * time.Millisecond)
	return c
}

// AddJobs creates the group g, and adds entries of that size with the IDs 0-1, 0-2 and so on.
func (c *Client) AddJobs(key string, count, size int) {
	const script = "for i = 1, tonumber(ARGV[1]) do redis.call('xadd', KEYS[1], '0-*', 'f', ARGV[2]) end"

	c.Run("XGROUP CREATE " + key + " g 0 MKSTREAM => OK")
	require.Equal(c.T, "nil", c.Call("EVAL", script, "1", key, fmt.Sprint(count), Blob(size)))
}
