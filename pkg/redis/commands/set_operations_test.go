package commands_test

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

// An operand is searched if it is much larger than the result so far, and otherwise scanned.
func TestSetOperations_AgreeAtAnySize(t *testing.T) {
	for _, size := range []int{3, 300} {
		redistest.Run(t, func(f *redistest.Fixture) {
			set, sorted := []string{"SADD", "set"}, []string{"ZADD", "sorted"}
			for i := range size {
				set = append(set, fmt.Sprint("m", i))
				sorted = append(sorted, strconv.Itoa(10*i), fmt.Sprint("m", i))
			}

			c := f.Connect()
			require.Equal(f.T, strconv.Itoa(size), c.Call(set...))
			require.Equal(f.T, strconv.Itoa(size), c.Call(sorted...))
			c.Run(`
				SADD few m2 y m1 => 3
				SINTERSTORE out few set => 2
				SADD out a => 1
				SMEMBERS out => ["m2" "m1" "a"]
				SDIFF few set => ["y"]
				ZINTERSTORE out 3 few set sorted WEIGHTS 1 2 -1 => 2
				ZRANGE out 0 -1 WITHSCORES => ["m2" "-17" "m1" "-7"]
				ZDIFF 2 few sorted => ["y"]
				ZUNIONSTORE out 3 few set sorted => ` + strconv.Itoa(size+1) + `
				ZMSCORE out y m0 m2 => ["1" "1" "22"]
				SADD numbers 9223372036854775807 0 -1 -9223372036854775808 => 4
				SUNIONSTORE out numbers missing => 4
				SMEMBERS out => ["-9223372036854775808" "-1" "0" "9223372036854775807"]`)
		})
	}
}
