package commands_test

import "testing"

func TestSort_RepliesLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		RPUSH l 3 10 1 2 => 4
		SORT l => ["1" "2" "3" "10"]
		SORT_RO l ALPHA DESC LIMIT 1 2 => ["2" "10"]
		SORT l LIMIT -5 9223372036854775807 => ["1" "2" "3" "10"]
		SORT l BY nosort DESC LIMIT 1 -1 => ["1" "10" "3"]
		MSET w:1 9 w:2 -1 w:3-> arrow => OK
		HSET h:3 f three => 1
		SORT l BY w:* GET # GET w:* => ["2" "-1" "10" nil "3" nil "1" "9"]
		SORT l LIMIT 2 1 GET h:*->f GET h:* GET w:*-> GET w:1 => ["three" nil "arrow" nil]
		SORT l BY h:*->f => -ERR One or more scores can't be converted into double
		SORT l GET understudy-redis/* LIMIT 0 1 => [nil]
		MSET n:1 " -2" n:2 "" n:3 -1 n:10 1 => OK
		SORT l BY n:* => ["1" "3" "2" "10"]
		SORT h:3 => -WRONGTYPE ...
		SORT_RO l STORE out => -ERR syntax error
		SET out old EX 100 => OK
		SORT l GET w:* STORE ignored STORE out => 4
		LRANGE out 0 -1 => ["9" "-1" "" ""]
		TTL out => -1
		SORT l STORE l => 4
		LINDEX l -1 => "10"
		SORT missing STORE out => 0
		EXISTS out ignored => 0`)
}

func TestSort_BreaksTies(t *testing.T) {
	runWithBothGeometries(t, `
		RPUSH numbers 1.0 1 01 => 3
		SORT numbers => ["01" "1" "1.0"]
		RPUSH l b c a d => 4
		MSET w:a 1 w:b 1 w:c 1 => OK
		SORT l BY w:* => ["d" "a" "b" "c"]
		SORT l BY w:* DESC => ["c" "b" "a" "d"]
		SORT l BY w:* ALPHA => ["d" "b" "c" "a"]
		SORT l BY w:* ALPHA DESC => ["b" "c" "a" "d"]
		SADD s b 10 a 9 => 4
		EVAL "return redis.call('SORT', 's', 'BY', 'nosort')" 0 => ["10" "9" "a" "b"]
		ZADD z 1 c 2 a 3 b => 3
		SORT z BY nosort DESC => ["b" "a" "c"]`)
}
