package rounds_test

import (
	"crypto/sha256"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/testsize"
)

func TestLargeMembers_BehaveLikeSmallOnes(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		value := redistest.Blob(collection.MaxElement + 1)
		f.Connect().RunWith(value, "ZADD z 1 a 0 @ 1 b => 3")
		f.AddProxy(0).Connect().RunWith(value, `
			ZINCRBY z 1 @ => "1"
			ZRANK z @ => 1
			ZRANGEBYLEX z (a (b => [@]
			ZRANGESTORE range z 1 1 => 1
			ZINTERSTORE both 2 z range => 1
			ZSCAN both 0 => ["0" [@ "2"]]
			ZRANDMEMBER both => @
			BZPOPMIN both 1 => ["both" @ "2"]
			ZREM range @ => 1
			ZREMRANGEBYLEX z (a (b => 1
			ZSCORE z @ => nil
			ZPOPMAX z 3 => ["b" "1" "a" "1"]`)
		require.Empty(t, f.InternalKeys(""), "no page may be left for the sweeper")
	})
}

// The twin is the small name that stands in for the large one in its key.
func TestLargeMembers_DifferFromCraftedTwin(t *testing.T) {
	large := redistest.Blob(2 * redistest.MiB)
	sum := sha256.Sum256([]byte(large))
	twin := large[:1024] + string(sum[:])

	for first, second := range map[string]string{large: twin, twin: large} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c := f.Connect()
			c.RunWith(first, "ZADD z 1 @ => 1")
			c.RunWith(second, `
				ZSCORE z @ => nil
				ZREM z @ => 0
				ZADD z 1 @ => -LIMIT a large member cannot share its score...
				ZADD z 2 @ => 1
				ZADD z 1 @ => -LIMIT a large member cannot share its score...
				ZUNIONSTORE z 1 z WEIGHTS 0 => -LIMIT a large member cannot share its score...
				ZSCORE z @ => "2"
				ZREMRANGEBYSCORE z 2 2 => 1
				ZSCORE z @ => nil`)
			c.RunWith(first, `ZSCORE z @ => "1"`)
		})
	}
}

func TestLargestMember_IsPutBack(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c, worker, limit := f.Connect(), f.Connect(), f.Engine.MaxValue()
		c.RunWith(redistest.Blob(limit+1), "ZADD jobs 0 @ => -LIMIT value is too large...")
		c.RunWith(redistest.Blob(limit), "ZADD jobs 1 @ => 1")
		c.RunWith(redistest.Blob(limit-1), "ZADD jobs 2 @ => 1")

		f.BeforeNextCommit(func() {
			_ = worker.Conn.Close()
			time.Sleep(time.Second)
		})
		worker.Send("ZPOPMIN jobs\r\n")
		time.Sleep(5 * time.Second)
		c.RunWith(redistest.Blob(limit), `ZPOPMIN jobs => [@ "1"]`)
	})
}

// Laravel moves all due jobs in one script. Its workers may not log the error, so the proxy's log must give the remedy too.
func TestDueJobs_NeedMoreMemory(t *testing.T) {
	const move = `EVAL "local due = redis.call('zrangebyscore', KEYS[1], 0, 1) ` +
		`redis.call('zremrangebyrank', KEYS[1], 0, #due - 1) return redis.call('rpush', KEYS[2], unpack(due))" 2 delayed ready`

	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for i := range 20 {
			c.RunWith(redistest.Blob(2_000_000+i), "ZADD delayed 1 @ => 1")
		}
		c.RunWith(redistest.Blob(2*redistest.MiB), "SADD set @ => -LIMIT...")
		require.NotContains(t, f.Log(), "--memory")

		require.Regexp(t, "^-LIMIT .* raise --memory", c.Do(move))
		require.Contains(t, f.Log(), "raise the proxy's --memory")

		f.Configure(func(o *redistest.Options) {
			o.Engine.Memory = 1 << 30
			o.Server.Memory = 1 << 30
		})
		require.Equal(t, "20; 0", f.Connect().Do(move, "ZCARD delayed"))
	})
}

// The write sweeps the pages of the deleted member before it gives up.
func TestLargeMember_SweepsFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(3 * redistest.MiB)
		f.Connect().RunWith(redistest.Blob(2*redistest.MiB), `
			ZADD a 1 @ => 1
			DEL a => 1
			ZADD b 1 @ => 1
			ZADD c 1 @ => -OOM...`)
	})
}
