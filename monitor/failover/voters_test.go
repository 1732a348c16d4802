package failover

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// parseVoters returns fully connected voters m1, m2, ..., one per letter: f has a fast disk, h a hung disk, x a failed
// disk, s a slow or unreported disk, and d is down.
func parseVoters(letters string) (all Voters) {
	for i, letter := range letters {
		v := Voter{Name: fmt.Sprint("m", i+1), Responding: letter != 'd', FastDisk: letter == 'f'}
		if letter == 'h' {
			v.OldestWriteAge = LogStallTimeout
		}
		if letter == 'x' {
			v.Fault = v.Name + " has failed"
		}
		for j := range letters {
			if j != i {
				v.ReachablePeers = append(v.ReachablePeers, fmt.Sprint("m", j+1))
			}
		}
		all = append(all, v)
	}
	return all
}

func TestVoters_IsolateStalledLeader(t *testing.T) {
	for letters, want := range map[string]bool{
		"h": false, "hf": false,
		"hff": true, "fff": false, "sff": false, "hfd": false, "hfs": false, "hfh": false, "hss": false,
		"hfff": true, "hffd": false,
		"hffff": true, "hfffd": true, "hsfff": true, "hffdd": false, "hffsh": false,
	} {
		require.Equal(t, want, parseVoters(letters).ShouldIsolate("m1"), letters)
	}
	for writeAge, want := range map[time.Duration]bool{LogStallTimeout - 1: false, LogStallTimeout + 1: true} {
		v := parseVoters("hff")
		v[0].OldestWriteAge = writeAge
		require.Equal(t, want, v.ShouldIsolate("m1"), writeAge)
	}
	require.False(t, parseVoters("hff").ShouldIsolate(""))

	v := parseVoters("hfd")
	v[0].FastDisk = true
	require.False(t, v.ShouldIsolate("m1"), "the leader's own vote does not count")
	v = parseVoters("hff")
	v[1].ReachablePeers = slices.DeleteFunc(v[1].ReachablePeers, func(name string) bool { return name == "m3" })
	require.False(t, v.ShouldIsolate("m1"), "m2 does not reach m3")
}

func TestVoters_DetectStalledRegistry(t *testing.T) {
	const leader = "monitor m1 is the leader, and its disk has not completed a write for 1s"
	const second = "can persist changes, which is not a quorum: the disk of monitor m2 has not completed a write for 1s"
	for letters, want := range map[string]string{
		"h": leader, "hff": leader, "hhh": leader, "sh": second, "shd": second, "shh": second, "shhds": second,
		"shx": second, "hxs": leader, "xss": "m1 has failed", "sxh": "only 1 of 3", "ssdx": "only 2 of 4",
	} {
		require.ErrorContains(t, parseVoters(letters).CheckCanCommit("m1"), want, letters)
	}
	for _, letters := range []string{"", "s", "shs", "ssd", "sdd", "shdss", "ssx", "shxss"} {
		require.NoError(t, parseVoters(letters).CheckCanCommit("m1"), letters)
	}
}

func TestVoters_CheckAddition(t *testing.T) {
	check := func(letters string, entry uint64) (bool, error) {
		v := parseVoters(letters)
		for i := range v {
			v[i].CommitIndex = 8
		}
		v[len(v)-1].CommitIndex = 7
		return v.CheckAddition("new", entry)
	}
	for _, entry := range []uint64{6, 7} {
		wait, err := check("sss", entry)
		require.NoError(t, err)
		require.False(t, wait)
	}
	wait, err := check("sss", 8)
	require.ErrorContains(t, err, "the latest registry change, which has not reached m3")
	require.True(t, wait)
	wait, err = check("sdsds", 8)
	require.ErrorContains(t, err, "no response from m2, m4: start the monitors that are down, or remove a dead monitor first")
	require.ErrorContains(t, err, "understudy monitor remove m2")
	require.False(t, wait)
}
