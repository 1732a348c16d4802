package failover

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
)

const (
	// LogStallTimeout is how long a Raft log write may be pending before the monitor's disk is considered stalled.
	LogStallTimeout = time.Second
	// FastLogWrite is the maximum write latency at which a monitor can still take part in an election. An election
	// needs at least four sequential writes, and times out after 300 to 600 ms.
	FastLogWrite = 100 * time.Millisecond
)

// Voter is one monitor's view of a Raft voter.
type Voter struct {
	Name           string
	Responding     bool          // it responded to the last query
	CommitIndex    uint64        // its commit index
	OldestWriteAge time.Duration // age of its oldest pending log write
	Fault          string        // why its disk has failed or is full, or ""
	// FastDisk reports that it has just completed a test write within [FastLogWrite]. If so, ReachablePeers lists the
	// monitors that respond to it.
	FastDisk       bool
	ReachablePeers []string
}

func (v Voter) isStalled() bool { return v.OldestWriteAge >= LogStallTimeout }

// CheckDisk returns an error if the monitor's disk is stalled or failing.
func (v Voter) CheckDisk() error {
	if v.isStalled() {
		return fmt.Errorf("the disk of monitor %s has not completed a write for %s: repair the disk",
			v.Name, v.OldestWriteAge.Truncate(time.Second))
	}
	if v.Fault != "" {
		return errors.New(v.Fault)
	}
	return nil
}

// Voters is the set of voting monitors. See "Monitor disk stalls" in PROTOCOL.md.
type Voters []Voter

// ShouldIsolate reports whether the leader must close its Raft connections, so that the other voters elect a new
// leader.
//
// A Raft leader keeps sending heartbeats while blocked on its disk, so it commits nothing but also prevents elections.
// Because a slow leader is better than none, it isolates itself only if its disk is stalled and an election can succeed
// without it: some fast voter, together with the fast voters that it has two-way connectivity with, must form a quorum.
func (v Voters) ShouldIsolate(leader string) bool {
	if !v.byName(leader).isStalled() {
		return false
	}
	fast := slices.DeleteFunc(slices.Clone(v), func(voter Voter) bool { return voter.Name == leader || !voter.FastDisk })
	for _, candidate := range fast {
		votes := 1
		for _, voter := range fast {
			if slices.Contains(candidate.ReachablePeers, voter.Name) && slices.Contains(voter.ReachablePeers, candidate.Name) {
				votes++
			}
		}
		if v.isMajority(votes) {
			return true
		}
	}
	return false
}

// CheckCanCommit returns an error if a disk fault prevents registry changes. Each change needs the leader's disk and
// those of a quorum. Raft does not expose this, because a monitor that cannot write still responds.
func (v Voters) CheckCanCommit(leader string) error {
	switch l := v.byName(leader); {
	case l.isStalled():
		return fmt.Errorf("monitor %s is the leader, and its disk has not completed a write for %s: repair the disk, "+
			"or run a majority of the monitors on fast disks", l.Name, l.OldestWriteAge.Truncate(time.Second))
	case l.Fault != "":
		return errors.New(l.Fault)
	}
	var first error
	writable := 0
	for _, voter := range v {
		err := voter.CheckDisk()
		first = cmp.Or(first, err)
		if voter.Responding && err == nil {
			writable++
		}
	}
	if first == nil || v.isMajority(writable) {
		return nil
	}
	return fmt.Errorf("only %d of %d monitors can persist changes, which is not a quorum: %w", writable, len(v), first)
}

// CheckAddition rejects a monitor with a new name unless every voter is responding and has the given log entry. wait
// reports whether retrying can help. A voter does not vote for a monitor that is missing from its own log, so if it
// misses membership changes, a quorum can be running and still fail to elect a leader. See "Adding a monitor" in
// PROTOCOL.md.
func (v Voters) CheckAddition(name string, index uint64) (wait bool, err error) {
	var down, behind []string
	for _, voter := range v {
		switch {
		case !voter.Responding:
			down = append(down, voter.Name)
		case voter.CommitIndex < index:
			behind = append(behind, voter.Name)
		}
	}
	switch {
	case len(down) > 0:
		return false, problem.Errorf(problem.StaleVersion,
			"%s can be added only while every monitor is responding, but there is no response from %s: "+
				"start the monitors that are down, or remove a dead monitor first with understudy monitor remove %s",
			name, strings.Join(down, ", "), down[0])
	case len(behind) > 0:
		return true, problem.Errorf(problem.StaleVersion,
			"%s can be added only while every monitor has the latest registry change, which has not reached %s: "+
				"retry shortly, or remove a broken monitor first with understudy monitor remove %s",
			name, strings.Join(behind, ", "), behind[0])
	}
	return false, nil
}

func (v Voters) isMajority(n int) bool { return n > len(v)/2 }

// byName returns the voter with the given name, or the zero value.
func (v Voters) byName(name string) Voter {
	if i := slices.IndexFunc(v, func(voter Voter) bool { return voter.Name == name }); i >= 0 {
		return v[i]
	}
	return Voter{}
}
