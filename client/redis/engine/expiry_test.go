package engine_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// delayNextWrite makes the next write wait on its way, as in a failover.
func delayNextWrite(f *redistest.Fixture, d time.Duration) {
	wait := sync.OnceFunc(func() { time.Sleep(d) })
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			wait()
		}
		return nil
	})
}

// Each command makes the key "token" expire three seconds from now. @ stands for that time in milliseconds.
func TestExpiry_DoesNotShiftByWait(t *testing.T) {
	for _, commands := range []string{
		"SET token 1 PXAT @",
		"SET token 1 GET PXAT @",
		"SET token 1 XX PXAT @",
		"PEXPIREAT token @",
		"PEXPIREAT token @ NX",
		"GETEX token PXAT @",
		"MULTI; SET token 1 PXAT @; EXEC",
		"RENAME expiring token",
		"COPY expiring token REPLACE",
	} {
		for wait, left := range map[time.Duration]int{2 * time.Second: 1000, 4 * time.Second: -2} {
			t.Run(fmt.Sprint(commands, " after ", wait), func(t *testing.T) {
				redistest.Run(t, func(f *redistest.Fixture) {
					c := f.Connect()
					c.Do("SET token 0", "SET expiring 1 PX 3000")
					at := fmt.Sprint(time.Now().Add(3 * time.Second).UnixMilli())

					delayNextWrite(f, wait)
					c.Do(strings.Split(strings.ReplaceAll(commands, "@", at), "; ")...)
					if left < 0 && strings.Contains(commands, "expiring") { // The source has expired first.
						require.Equal(f.T, `"0"`, c.Do("GET token"))
					} else {
						require.Equal(f.T, fmt.Sprint(left), c.Do("PTTL token"))
					}
				})
			})
		}
	}
}

func TestExpiry_StartsTTLAtCommit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		delayNextWrite(f, 2*time.Second)
		require.Equal(f.T, "OK", c.Do("SET lock 1 PX 3000"))
		require.Equal(f.T, "3000", c.Do("PTTL lock"))
	})
}
