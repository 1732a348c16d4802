package rounds_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
)

func TestCache_RejectsCopyThatItCouldNotKeep(t *testing.T) {
	const limit = 10_000
	for _, command := range []string{"MOVE report 1", "COPY report report DB 1"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Write(executor.PutOp(redisformat.CacheKey(1), fmt.Sprint(limit), 0))
			c, cache := f.Connect(), f.Connect()
			cache.Do("SELECT 1", "SET page 1")

			for size, reply := range map[int]string{limit/2 - 1: "^1$", limit / 2: "^1$", limit/2 + 1: "^-LIMIT the value exceeds half"} {
				c.Call("SET", "report", redistest.Blob(size))
				require.Regexp(f.T, reply, c.Do(command))
				cache.Do("DEL report")
			}

			c.Do("DEL report")
			c.Call("RPUSH", "report", redistest.Blob(limit), redistest.Blob(limit))
			require.Regexp(f.T, "^-LIMIT", c.Do(command))
			require.Equal(f.T, "2", c.Do("LLEN report"))
			require.Equal(f.T, `["page"]`, cache.Do("KEYS *"))
		})
	}
}
