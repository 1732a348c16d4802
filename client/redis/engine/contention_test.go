package engine_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// Another protocol changes the script's key before every commit.
func TestContention_FailsOnlyStarvedProgram(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.SetLatency(50 * time.Millisecond)
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(engine.PutOp("hot", "1", 0))
			return nil
		})

		replies := f.Connect().Do("INCR visits", incrementScript("hot"), "INCR visits")
		require.Regexp(f.T, `(?s)^1\W+LIMIT other clients kept changing.*\W2$`, replies)
	})
}
