package commands_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

// The internal keys of database 1 sort between "a" and "z", and fill several pages of a scan.
func TestRandomKey_ReachesEveryKeyOfItsDatabase(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		draw := func(count int) map[string]bool {
			drawn := map[string]bool{}
			for range count {
				drawn[c.Do("RANDOMKEY")] = true
			}
			return drawn
		}

		c.Do("SELECT 1")
		for i := range 250 {
			c.Do(fmt.Sprint("SET k", i, " 1"))
		}
		require.Greater(t, len(draw(1000)), 200)

		require.Equal(t, "OK; nil; OK", c.Do("SELECT 0", "RANDOMKEY", "MSET a 1 z 1"))
		require.Equal(t, map[string]bool{`"a"`: true, `"z"`: true}, draw(100))
		require.Contains(t, c.Do("MULTI", "DEL a", "RANDOMKEY", "DEL z", "RANDOMKEY", "EXEC"), `[1 "z" 1 nil]`)
	})
}
