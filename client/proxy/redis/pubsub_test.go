package redis

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestPublish_ReachesOtherProxyOnceInOrder(t *testing.T) {
	withFixture(t, func(f *fixture) {
		publisher, subscriber := f.connect(), f.addProxy(0).connect()
		publisher.do("PUBLISH news early")
		subscriber.run(`
			SELECT 2 => OK
			PSUBSCRIBE n* => ["psubscribe" "n*" 1]
			PING => ["pong" ""]
			GET k => -ERR Can't execute 'get'...`)

		// The transaction runs twice, during an outage of the watch.
		f.maps[0].FailWatches(problem.Errorf(problem.NoPrimary, "no primary"))
		f.beforeNextCommit(func() { f.write(putOp("k", "1", 0)) })
		publisher.do("MULTI", "INCR k", "PUBLISH news 0", "PUBLISH other x", "PUBLISH news 1", "EXEC", "PUBLISH news 2")
		time.Sleep(time.Minute)
		f.maps[0].Advance(time.Minute)
		f.maps[0].FailWatches(nil)

		for i := range 3 {
			require.Equal(f.t, fmt.Sprintf(`["pmessage" "n*" "news" "%d"]`, i), subscriber.read())
		}
		require.Equal(f.t, `["punsubscribe" "n*" 0]; nil`, subscriber.do("PUNSUBSCRIBE", "GET k"))
	})
}

func TestSubscriber_IsDisconnectedAtGap(t *testing.T) {
	withFixture(t, func(f *fixture) {
		subscriber := f.connect()
		subscriber.do("SUBSCRIBE news")
		f.maps[0].FailWatches(problem.Errorf(problem.Compacted, "compacted"))
		require.Equal(f.t, "closed", subscriber.read())
	})
}

func TestSubscriber_IsDisconnectedIfSlow(t *testing.T) {
	withFixture(t, func(f *fixture) {
		publisher, slow, fast := f.connect(), f.connect(), f.connect()
		slow.do("SUBSCRIBE news")
		fast.do("SUBSCRIBE news")

		for range 20 {
			publisher.call("PUBLISH", "news", strings.Repeat("x", 1<<20))
			require.Greater(f.t, len(fast.read()), 1<<20)
		}
		require.Equal(f.t, "closed", slow.read())

		time.Sleep(time.Millisecond)
		require.Equal(f.t, `["news" 1]`, publisher.do("PUBSUB NUMSUB news"))
	})
}

func TestSubscriber_SurvivesLargeBroadcast(t *testing.T) {
	withFixture(t, func(f *fixture) {
		const count = 150
		last := make(chan string, count)
		for range count {
			c := f.connect()
			c.do("SUBSCRIBE news")
			go func() {
				time.Sleep(5 * time.Millisecond)
				c.read()
				last <- c.read()
			}()
		}

		publisher := f.connect()
		publisher.call("PUBLISH", "news", strings.Repeat("x", 300<<10))
		publisher.do("PUBLISH news small")
		time.Sleep(time.Second)
		for range count {
			require.Equal(f.t, `["message" "news" "small"]`, <-last)
		}
	})
}

func TestChannelsAndPatterns_AreLimited(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().do("SADD s a")
		for _, format := range []string{"PUBLISH %s m", "SUBSCRIBE %s", "PSUBSCRIBE %s", "KEYS %s", "SSCAN s 0 MATCH %s"} {
			for size, want := range map[int]string{maxPatternBytes - 1: "^[^-]", maxPatternBytes: "^[^-]", maxPatternBytes + 1: "^-LIMIT"} {
				require.Regexp(f.t, want, f.connect().do(fmt.Sprintf(format, strings.Repeat("x", size))), format)
			}
		}
	})
}
