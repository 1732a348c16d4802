package rounds_test

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

// fillSortable creates the list ids, and a key with the weight 1 for each of its elements.
func fillSortable(f *redistest.Fixture, count int) *redistest.Client {
	fillKeys(f, count)
	args := []string{"RPUSH", "ids"}
	for i := range count {
		args = append(args, fmt.Sprint(i))
	}

	c := f.Connect()
	require.Equal(f.T, fmt.Sprint(count), c.Call(args...))
	return c
}

func TestReadUndeclared_ReadsInBatches(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := fillSortable(f, 10_000)
		requests := 0
		f.Intercept(func(context.Context, *kv.Txn) error {
			requests++
			return nil
		})

		c.Run(`SORT ids BY k:* DESC LIMIT 0 1 GET # GET k:* => ["9999" "1"]`)
		require.Less(t, requests, 50)
	})
}

// A weight changes after it was read. Only a program that stores the result of so many keys needs the write lock.
func TestReadUndeclared_IsValidated(t *testing.T) {
	for _, count := range []int{10, rounds.MaxUndeclaredKeys + 1000} {
		for command, want := range map[string]string{
			"SORT ids BY k:* LIMIT 0 1":           `["7"]; nil`,
			"SORT ids BY k:* LIMIT 0 1 STORE out": `1; "7"`,
		} {
			redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
				c := fillSortable(f, count)
				change := sync.OnceFunc(func() { f.Write(executor.PutOp("k:7", "0", 0)) })
				wasLocked := false
				f.Intercept(func(_ context.Context, t *kv.Txn) error {
					if len(t.If) > 2 { // It is the commit.
						change()
					}
					wasLocked = wasLocked || isLocked(f)
					return nil
				})

				require.Equal(t, want, c.Do(command)+"; "+c.Do("LINDEX out 0"))
				require.Equal(t, count > rounds.MaxUndeclaredKeys && want[0] == '1', wasLocked, command)
			})
		}
	}
}
