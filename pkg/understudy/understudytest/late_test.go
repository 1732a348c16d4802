package understudytest_test

import (
	"context"
	"net"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// A put with a condition and a time is applied, and its answer is lost in a failover. Another client uses
// the key before the put is sent again. The put fails only if it may be a lock that ran out.
func TestALateAnswerForAKeyThatEnds(t *testing.T) {
	const ttl = 5 * time.Second
	type step func(*testing.T, *understudy.Client)
	put := func(options ...understudy.Option) step {
		return func(t *testing.T, c *understudy.Client) {
			_, err := c.Put(t.Context(), "k", []byte("other"), options...)
			require.NoError(t, err)
		}
	}
	wait := func(d time.Duration) step { return func(*testing.T, *understudy.Client) { time.Sleep(d) } }
	remove := func(t *testing.T, c *understudy.Client) { require.NoError(t, c.Delete(t.Context(), "k")) }
	replace, take := put(understudy.IfRevision(2), understudy.TTL(time.Hour)), put(understudy.IfAbsent(), understudy.TTL(ttl))

	const over = problem.LeaseNotFound
	for name, tc := range map[string]struct {
		meanwhile     []step
		plain, ownKey problem.Code // without and with an idempotency key, which an older request may have had
	}{
		"untouched":          {},
		"replaced":           {meanwhile: []step{replace}},
		"replaced for ever":  {meanwhile: []step{put()}},
		"replaced long ago":  {meanwhile: []step{replace, wait(2 * ttl)}},
		"deleted":            {[]step{remove}, "", over},
		"deleted, and taken": {[]step{remove, take, wait(ttl - time.Second)}, "", over},
		"ran out":            {[]step{wait(2 * ttl)}, over, over},
		"ran out, and taken": {[]step{wait(ttl + 3*time.Second), take}, over, over},
	} {
		for key, want := range map[string]problem.Code{"": tc.plain, "own": tc.ownKey} {
			t.Run(name+"/"+key, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cluster := understudytest.NewCluster(t)
					o, reachable := cluster.Options(), make(chan struct{})
					dial, cut := o.Dial, make(chan struct{})
					o.Hold, o.Dial = time.Minute, func(ctx context.Context, network, address string) (net.Conn, error) {
						select {
						case <-cut:
							select {
							case <-reachable:
							case <-ctx.Done():
							}
						default:
						}
						return dial(ctx, network, address)
					}
					c, err := understudy.Open(o)
					require.NoError(t, err)
					defer c.Close()
					require.ErrorIs(t, c.Delete(t.Context(), "k"), understudy.ErrNotFound) // connects
					close(cut)

					cluster.LoseAnswer()
					var putting sync.WaitGroup
					var revision understudy.Revision
					putting.Go(func() {
						revision, err = c.Put(t.Context(), "k", nil, understudy.IfAbsent(), understudy.TTL(ttl), understudy.IdempotencyKey(key))
					})
					synctest.Wait()
					cluster.Failover()
					for _, step := range tc.meanwhile {
						step(t, cluster.Client())
					}
					close(reachable)
					putting.Wait()
					if want != "" {
						require.Equal(t, want, problem.CodeOf(err))
						require.ErrorContains(t, err, "the write was applied at revision 2")
						return
					}
					require.NoError(t, err)
					require.EqualValues(t, 2, revision)
				})
			})
		}
	}
}

// An answer that is too large is kept without its leases. Its repetition must not make a second holder.
func TestARepeatedAnswerWithoutItsLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c, changes := cluster.Client(), []kv.Op{understudy.PutFor("lock", nil, time.Second)}
		for i := range 30_000 {
			changes = append(changes, understudy.Delete(strconv.Itoa(i)))
		}
		take := understudy.If(understudy.Absent("lock")).Then(changes...)
		_, err := c.Txn(t.Context(), take, understudy.IdempotencyKey("first"))
		require.NoError(t, err)
		time.Sleep(5 * time.Second)

		cluster.LoseAnswer()
		second, err := c.Txn(t.Context(), take)
		require.NoError(t, err, "it is too young to have run out")
		require.True(t, second.Succeeded && second.Cut)
		_, err = c.Txn(t.Context(), take, understudy.IdempotencyKey("first"))
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(err))
	})
}
