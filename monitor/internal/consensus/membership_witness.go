package consensus

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"time"

	"understudy.example/monitor/witness"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// This file implements the witness's object store requests, its status, and adding a witness. Voting is in witness.go.

const (

	// BucketTestTimeout bounds a conformance test. An admin request must be able to complete a test within
	// [httpx.ForwardTimeout].
	BucketTestTimeout = 10 * time.Second
	// testInterval is the time between conformance tests of a store that has passed.
	testInterval = 24 * time.Hour
	// probeInterval is the longest a monitor goes without writing to a store that has passed. It is slightly longer
	// than the registry generation interval, so the leader, which writes the object after each generation, never needs
	// a probe.
	probeInterval = 65 * time.Second
	// After a failed or inconclusive test, the backoff starts at minTestDelay and doubles up to maxTestDelay.
	minTestDelay, maxTestDelay = time.Second, time.Minute
)

// BucketClient accesses objects in an S3-compatible store by URL. Implementations must be safe for concurrent use, and
// must never retry a write.
type BucketClient interface {
	// Read returns an object and its ETag. The ETag is "" if the object does not exist.
	Read(ctx context.Context, url string) (data []byte, etag string, err error)
	// Write replaces the object if its ETag matches etag or, if etag is "", creates the object if it does not exist. A
	// write that returns an error may still take effect.
	Write(ctx context.Context, url, etag string, data []byte) (written bool, err error)
	// Test uses the object to check that the store honors write preconditions. A non-empty flaw describes a violation.
	Test(ctx context.Context, url string) (flaw string, err error)
}

// runWitness executes the witness voter's steps sequentially until ctx is done.
func (m *Membership) runWitness(ctx context.Context) {
	var warning string
	for ctx.Err() == nil {
		if reason := problem.Text(m.checkPeersWitness()); reason != warning {
			warning = reason
			if reason != "" {
				m.Log.Warn().Str("detail", reason).Msg("ignoring the bucket in --peers")
			}
		}
		var dueC <-chan time.Time
		if w := m.Store.witness(); w != nil {
			var step witness.Step
			var nextRead time.Time
			w.withVoter(func(v *witness.Voter, now time.Time, r witness.Raft) {
				step, nextRead = v.Next(now, r, rand.Text), v.NextRead()
			})
			if step.Action != witness.Done {
				m.runSteps(ctx, w, step)
				continue
			}
			dueC = time.After(time.Until(nextRead))
		}
		select {
		case <-ctx.Done():
		case <-m.Store.wakeWitness:
		case <-dueC:
		}
	}
}

// HandleNodeHeartbeat reports an accepted heartbeat, for which an acquire may be waiting. See
// [witness.Voter.HandleNodeHeartbeat]. It does not block.
func (m *Membership) HandleNodeHeartbeat(node *protocol.NodeReport) {
	w := m.Store.witness()
	if w == nil || node.Stopping || node.Async { // Such a node would not serve this side of a partition.
		return
	}

	w.withVoter(func(v *witness.Voter, now time.Time, r witness.Raft) {
		if v.HandleNodeHeartbeat(now, r) {
			m.Store.wakeWitness.Notify()
			w.changed.Broadcast()
		}
	})
}

// checkPeersWitness returns an error if --peers lists a bucket that is not the registry's witness.
func (m *Membership) checkPeersWitness() error {
	i := slices.IndexFunc(m.Peers, func(p Peer) bool { return wire.IsWitnessAddress(p.Address) })
	if i < 0 || len(m.Store.members()) == 0 {
		return nil
	}
	switch p, w := m.Peers[i], m.Store.witness(); {
	case w == nil:
		return fmt.Errorf("the registry has no bucket: correct --peers, or add the bucket with understudy monitor add %s %s",
			p.Name, p.Address)
	case w.Name != p.Name || w.Address != p.Address:
		return fmt.Errorf("the registry has %s=%s: correct --peers, or remove that bucket and add the other", w.Name, w.Address)
	}
	return nil
}

// runSteps executes an acquire, release or read, starting with step.
func (m *Membership) runSteps(ctx context.Context, w *witnessState, step witness.Step) {
	timeoutCtx, cancel := context.WithTimeout(ctx, witness.Timeout)
	defer cancel()
	before := w.status()
	for step.Action != witness.Done && step.Action != witness.Reject {
		report, err := m.runStep(timeoutCtx, w, step)
		if ctx.Err() != nil {
			return
		}
		if err != nil && step.Action == witness.Write {
			m.wakeTester.Notify() // If write permission was revoked, only a test keeps that visible in the status.
		}
		w.withVoter(func(v *witness.Voter, now time.Time, r witness.Raft) {
			if err != nil {
				step = v.HandleError(now, err)
			} else {
				step = report(v, now, r)
			}
		})
	}
	m.witnessUpdated(w, before)
}

// stepResult reports a step's result to the voter and returns the next step.
type stepResult func(v *witness.Voter, now time.Time, r witness.Raft) witness.Step

// runStep executes one step. The result is valid only if the error is nil.
func (m *Membership) runStep(ctx context.Context, w *witnessState, step witness.Step) (stepResult, error) {
	url := objectURL(w.Address, w.ID)
	switch step.Action {
	case witness.WriteLog:
		// This small write may succeed on a full disk, or complete late on a slow disk.
		err := cmp.Or(m.Store.TestWrite(), m.DiskErr(), ctx.Err())
		return func(v *witness.Voter, now time.Time, _ witness.Raft) witness.Step { return v.HandleLogWrite(now) }, err
	case witness.Read:
		data, etag, err := m.Bucket.Read(ctx, url)
		obj := decodeObject(data)
		return func(v *witness.Voter, now time.Time, r witness.Raft) witness.Step {
			return v.HandleRead(now, obj, etag, r)
		}, err
	case witness.QueryPeer:
		responses := map[string]witness.Progress{}
		for _, peer := range m.remotePeers() {
			if resp := m.queryAllAddresses(ctx, peer); resp.isFrom(peer.id) {
				responses[peer.id] = witness.Progress{Term: resp.report.Progress.Term, Index: resp.report.Progress.Commit}
			}
		}
		return func(v *witness.Voter, now time.Time, r witness.Raft) witness.Step {
			return v.HandlePeerResponses(now, responses, r, rand.Text)
		}, nil
	case witness.Write:
		data, _ := json.Marshal(step.Object) // Cannot fail: the object contains only strings and a number.
		written, err := m.Bucket.Write(ctx, url, step.ETag, data)
		return func(v *witness.Voter, now time.Time, _ witness.Raft) witness.Step {
			return v.HandleWrite(now, written)
		}, err
	case witness.Done, witness.Reject:
	}
	return nil, fmt.Errorf("unexpected tiebreaker action %d", step.Action)
}

// decodeObject decodes the witness object. An object that no monitor could have written is treated as an empty set,
// which permits no acquire and is replaced by the next release.
func decodeObject(data []byte) witness.Object {
	var obj witness.Object
	isTooLong := func(id string) bool { return len(id) > protocol.MaxAddress }
	if json.Unmarshal(data, &obj) != nil || len(obj.InSync) > 2 || slices.ContainsFunc(obj.InSync, isTooLong) {
		return witness.Object{}
	}
	return obj
}

// witnessUpdated wakes the goroutines waiting on the witness. If the witness status differs from before, it logs the
// change and triggers an announcement.
func (m *Membership) witnessUpdated(w *witnessState, before protocol.WitnessStatus) {
	w.changed.Broadcast()
	now := w.status()
	if reflect.DeepEqual(before, now) {
		return
	}
	m.witnessChanged.Notify()
	switch {
	case now.ReadError != "" && before.ReadError == "":
		m.Log.Warn().Str("because", now.ReadError).Msg("bucket is unreachable")
	case now.ConformanceError != "" && before.ConformanceError == "":
		m.Log.Warn().Str("because", now.ConformanceError).Msg("bucket test did not pass")
	case !slices.Equal(before.InSync, now.InSync) || (now.IsReachable() && !before.IsReachable()):
		m.Log.Info().Strs("in_sync", m.memberNames(now.InSync)).Msg("monitors eligible to acquire the tiebreaker")
	}
	if now.IsReachable() && !before.IsReachable() && !w.testPassed.Load() {
		m.wakeTester.Notify()
	}
}

// announceWitnessStatus sends each witness status change to the peer until ctx is done, so that both monitors report it
// immediately.
func (m *Membership) announceWitnessStatus(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-m.witnessChanged:
			m.Announce(ctx)
		}
	}
}

// runBucketTests runs a conformance test as soon as the store is reachable, and then daily, until ctx is done. Between
// tests it probes whether this monitor can still write. A failed probe only triggers a test, so that a single lost
// request does not change the status.
func (m *Membership) runBucketTests(ctx context.Context) {
	var dueC, probeC <-chan time.Time
	for delay := minTestDelay; ; {
		select {
		case <-ctx.Done():
			return
		case <-m.wakeTester:
		case <-dueC:
		case <-probeC:
			if next, err := m.probeStore(ctx); err == nil {
				probeC = time.After(next)
				continue
			}
		}
		probeC = nil
		w := m.Store.witness()
		if w == nil {
			dueC = nil
			continue
		}
		flaw, err := m.testWitness(ctx, w)
		if ctx.Err() != nil || w.lifetime.Err() != nil {
			continue
		}
		before := w.status()
		w.withVoter(func(v *witness.Voter, _ time.Time, _ witness.Raft) { v.SetConformance(flaw, err) })
		w.testPassed.Store(w.status().ConformanceError == "")
		m.witnessUpdated(w, before)
		switch {
		case w.testPassed.Load():
			dueC, probeC, delay = time.After(testInterval), time.After(probeInterval), minTestDelay
		case flaw == "" && err == nil: // After a flaw, the store must pass several times.
			dueC = time.After(minTestDelay)
		default:
			dueC, delay = time.After(delay), min(2*delay, maxTestDelay)
		}
		_ = wake.Sleep(ctx, minTestDelay) // Persistent write failures must not cause back-to-back tests.
	}
}

// testWitness tests the bucket of w, but stops if w is removed, because the bucket is then no longer ours.
func (m *Membership) testWitness(ctx context.Context, w *witnessState) (flaw string, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(w.lifetime, cancel)
	defer stop()
	return m.testStore(ctx, w.Address)
}

// testStore runs the conformance test against the bucket at address, using this monitor's test object.
func (m *Membership) testStore(ctx context.Context, address string) (flaw string, err error) {
	ctx, cancel := context.WithTimeout(ctx, BucketTestTimeout)
	defer cancel()
	return m.Bucket.Test(ctx, m.testObjectURL(address))
}

func (m *Membership) testObjectURL(address string) string {
	return objectURL(address, "test-"+m.Store.id())
}

// probeStore performs the same requests as an acquire on this monitor's test object, unless the monitor has written
// recently or cannot even read. It returns the time until the next probe. Probing the real object would race with
// acquires.
func (m *Membership) probeStore(ctx context.Context) (next time.Duration, err error) {
	w := m.Store.witness()
	if w == nil || !w.status().IsReachable() {
		return probeInterval, nil
	}
	w.withVoter(func(v *witness.Voter, now time.Time, _ witness.Raft) {
		next = v.LastWrite().Add(probeInterval).Sub(now)
	})
	if next > 0 {
		return next, nil
	}
	ctx, cancel := context.WithTimeout(ctx, witness.Timeout)
	defer cancel()
	url := m.testObjectURL(w.Address)
	_, etag, err := m.Bucket.Read(ctx, url)
	if err != nil {
		return 0, err
	}
	if written, err := m.Bucket.Write(ctx, url, etag, []byte(rand.Text())); !written {
		return 0, cmp.Or(err, errors.New("conditional write rejected"))
	}
	return probeInterval, nil
}

// TestBucket returns an error unless the bucket at address is reachable from this monitor and passes the conformance
// test.
func (m *Membership) TestBucket(ctx context.Context, address string) error {
	if err := wire.CheckBucketURL(address); err != nil {
		return err
	}
	switch flaw, err := m.testStore(ctx, address); {
	case err != nil:
		return problem.Errorf(problem.BadRequest, "monitor %s cannot use the bucket: %v", m.Name, err)
	case flaw != "":
		return problem.Errorf(problem.BadRequest, "bucket test failed on monitor %s: %s", m.Name, flaw)
	}
	return nil
}

// addWitness adds a witness as the third voter after both monitors have tested the bucket. It waits briefly for the
// first release.
func (m *Membership) addWitness(ctx context.Context, req wire.MonitorRequest) error {
	err := cmp.Or(protocol.CheckName("monitor", req.Name), wire.CheckBucketURL(req.Address))
	if err != nil {
		return err
	}
	unlock, err := m.lockChange(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if w := m.Store.witness(); w == nil || w.Name != req.Name || w.Address != req.Address {
		if err := m.checkNewWitness(ctx, req); err != nil {
			return err
		}
		member, err := newWitnessMember(m.Options, Peer(req))
		if err != nil {
			return asNoLeader(err)
		}
		if err := m.Store.addWitness(ctx, member); err != nil {
			return asNoLeader(err)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 2*witness.Timeout)
	defer cancel()
	if w := m.Store.witness(); w != nil {
		w.await(ctx, func(v *witness.Voter, _ time.Time, r witness.Raft) (_, decided bool) {
			return true, slices.Equal(v.Status(r).InSync, r.Monitors)
		})
	}
	return nil
}

// newWitnessMember returns a new voter for a bucket. Its ID is random and doubles as the object name, so any number of
// clusters can share a URL, and objects from earlier configurations are never read again.
func newWitnessMember(o Options, p Peer) (Member, error) {
	uuid, err := randomID(o.Rand)
	return Member{Name: p.Name, ID: p.Name + "-" + uuid, Address: p.Address, Voter: true}, err
}

// checkNewWitness rejects a witness unless there are exactly two monitors and the conformance test passes on both.
func (m *Membership) checkNewWitness(ctx context.Context, req wire.MonitorRequest) error {
	members := m.Store.members()
	switch w := m.Store.witness(); {
	case w != nil:
		return problem.Errorf(problem.BadRequest,
			"%s is already the tiebreaker, and only one is allowed: remove it first with understudy monitor remove %s", w.Name, w.Name)
	case slices.ContainsFunc(members, func(member Member) bool { return member.Name == req.Name }):
		return problem.Errorf(problem.DuplicateNode,
			"name %s is used by a monitor: give the bucket a different name", req.Name)
	case len(members) == 1:
		return problem.Errorf(problem.BadRequest,
			"a bucket requires exactly two monitors, but there is only one: add a second monitor first with understudy monitor add")
	case len(members) > 2:
		return problem.Errorf(problem.BadRequest,
			"a bucket requires exactly two monitors, but there are %d: remove the others first with understudy monitor remove",
			len(members))
	}
	for _, member := range members {
		if !member.Voter { // Every commit would need the witness, and no object permits an acquire yet.
			return problem.Errorf(problem.StaleVersion,
				"monitor %s is not a voter yet: wait until it has joined, then retry", member.Name)
		}
	}
	if err := m.checkAddition(ctx, wire.MonitorReport{Name: req.Name}); err != nil {
		return err
	}
	peerErrC := make(chan error, 1)
	go func() {
		test := wire.BucketTest{V: wire.Format, URL: req.Address}
		address := m.peerAddress(m.remotePeers()[0])
		peerErrC <- m.call(ctx, http.MethodPost, address, wire.PathTestBucket, test, new(wire.BucketTest))
	}()
	err := m.TestBucket(ctx, req.Address)
	return cmp.Or(err, <-peerErrC)
}

// checkAdditionWithWitness rejects a third monitor in a cluster with a witness, and a monitor that has the witness's
// name.
func (m *Membership) checkAdditionWithWitness(name string) error {
	w, members := m.Store.witness(), m.Store.members()
	switch {
	case w == nil || slices.ContainsFunc(members, func(member Member) bool { return member.Name == name }):
	case name == w.Name:
		return problem.Errorf(problem.DuplicateNode, "name %s is used by the bucket: give the monitor a different name", name)
	case len(members) >= 2:
		return problem.Errorf(problem.BadRequest,
			"a bucket requires exactly two monitors, and %s would be the third: "+
				"first remove a dead monitor with understudy monitor remove, or the bucket with understudy monitor remove %s", name, w.Name)
	}
	return nil
}

// checkRemovalWithWitness is checkRemoval for a cluster with a witness. All remaining voters must be able to commit.
func (m *Membership) checkRemovalWithWitness(w *witnessState, name string) error {
	for _, v := range m.describeMonitors() {
		switch {
		case name == w.Name && (!v.Responding || v.CheckDisk() != nil):
			return problem.Errorf(problem.WouldLoseData,
				"without the bucket, every commit requires monitor %s, which is unreachable or cannot write: "+
					"repair it, or remove it first with understudy monitor remove %s", v.Name, v.Name)
		case name == v.Name && v.Responding:
			return problem.Errorf(problem.BadRequest,
				"a bucket requires exactly two monitors, and %s is still running: "+
					"stop it if you want to replace it, or else remove the bucket first with understudy monitor remove %s", name, w.Name)
		}
	}
	if name != w.Name && !w.status().Acquired {
		return problem.Errorf(problem.WouldLoseData,
			"without %s, every commit requires the tiebreaker, which %s does not hold: run understudy status for details", name, m.Name)
	}
	return nil
}

// localWitnessStatus returns what this monitor knows about the witness, or nil if there is no witness.
func (m *Membership) localWitnessStatus() *protocol.WitnessStatus {
	if w := m.Store.witness(); w != nil {
		return new(w.status())
	}
	return nil
}

// recordPeerWitness records the witness status reported by the peer.
func (m *Membership) recordPeerWitness(report wire.MonitorReport) {
	w := m.Store.witness()
	isSender := func(p remotePeer) bool { return p.id == report.ID }
	if w == nil || report.Witness == nil || !slices.ContainsFunc(m.remotePeers(), isSender) {
		return
	}
	w.withVoter(func(v *witness.Voter, _ time.Time, _ witness.Raft) { v.ComparePeerStatus(*report.Witness) })
	m.Store.wakeWitness.Notify()
	before := m.peerWitness.Swap(&peerWitnessReport{w, report.ID, *report.Witness})
	if report.Witness.ConformanceError != "" && (before == nil || before.status.ConformanceError == "") {
		m.wakeTester.Notify() // Only the leader writes, so a follower would otherwise trust the store until its daily test.
	}
}

// peerWitnessReport is the last status that the monitor with the given ID reported for a witness.
type peerWitnessReport struct {
	witness *witnessState
	id      string
	status  protocol.WitnessStatus
}

// checkCanRunWithoutPeer returns an error if the given monitor could not continue without its peer. It returns nil if
// there is no witness.
func (m *Membership) checkCanRunWithoutPeer(name, id string) error {
	w := m.Store.witness()
	if w == nil {
		return nil
	}
	return m.witnessStatusOf(w, name, id).CheckCanRunWithoutPeer(name, id)
}

// setWitnessFault fills in the fields of out that describe the witness fault of that monitor, which has the given ID.
func (m *Membership) setWitnessFault(out *wire.MonitorStatus, id string) {
	w := m.Store.witness()
	if w == nil {
		return
	}

	// An error on either monitor counts, because the holder needs the bucket to list its peer again.
	hasError := func(p remotePeer) bool { return m.witnessStatusOf(w, p.name, p.id).HasBucketError() }
	isBucketFaulty := w.status().HasBucketError() || slices.ContainsFunc(m.remotePeers(), hasError)

	status := m.witnessStatusOf(w, out.Name, id)
	err := status.CheckCanRunWithoutPeer(out.Name, id)
	out.WitnessFault = problem.Text(err)
	out.WitnessPending = status.IsPending(id) && !isBucketFaulty
	out.LogBehindWitness = errors.Is(err, protocol.ErrLogBehindWitness)
	out.BucketUnsafe = status.Unsafe && err != nil
}

// witnessStatusOf returns the given monitor's status for w, as far as this monitor knows it.
func (m *Membership) witnessStatusOf(w *witnessState, name, id string) protocol.WitnessStatus {
	local := w.status()
	if name == m.Name {
		return local
	}

	var status protocol.WitnessStatus
	if r := m.peerWitness.Load(); r != nil && r.witness == w && r.id == id {
		status = r.status
	}
	// The peer's report is stale if the peer is down, so prefer the object that this monitor has seen. If it does not
	// list the peer, that is the reason to give, even without a report.
	if local.Acquired || local.IsReachable() {
		status.InSync, status.Acquired = local.InSync, status.Acquired && !local.Acquired
		status.ReadDone = status.ReadDone || !slices.Contains(local.InSync, id)
	}
	return status
}

// checkElectable returns an error if this monitor cannot have a leader until its peer responds again.
func (m *Membership) checkElectable() error {
	err := m.checkCanRunWithoutPeer(m.Name, m.Store.id())
	switch peers := m.remotePeers(); {
	case err == nil || len(m.reachablePeers()) > 0:
		return nil
	case len(peers) == 0:
		return err
	default:
		return fmt.Errorf("monitor %s is unreachable, and %w", peers[0].name, err)
	}
}

// CheckListedByWitness returns an error if the bucket is reachable but its object does not allow this monitor to acquire the
// witness. A rolling restart must wait for this to clear before stopping the other machine.
func (m *Membership) CheckListedByWitness() error {
	if s := m.localWitnessStatus(); s != nil && s.ReadError == "" && (!slices.Contains(s.InSync, m.Store.id()) || s.LogStale) {
		return m.checkCanRunWithoutPeer(m.Name, m.Store.id())
	}
	return nil
}

// WitnessStatus returns the witness's status and whether a witness is configured.
func (m *Membership) WitnessStatus() (wire.MonitorStatus, bool) {
	w := m.Store.witness()
	if w == nil {
		return wire.MonitorStatus{}, false
	}
	local := w.status()
	status := wire.MonitorStatus{
		Name: w.Name, Address: w.Address, Reachable: local.IsReachable(), InSync: m.memberNames(local.InSync),
		WitnessPending: !local.ReadDone,
	}
	if local.Acquired { // The holder's own status shows no fault, but it holds the witness only for the current term.
		local.Acquired = false
		status.WitnessFault = problem.Text(local.CheckCanRunWithoutPeer(m.Name, m.Store.id()))
		status.BucketUnsafe = local.Unsafe
	}
	return status, true
}

// memberNames returns the names of the current monitors whose IDs are in ids.
func (m *Membership) memberNames(ids []string) (names []string) {
	for _, member := range m.Store.members() {
		if slices.Contains(ids, member.ID) {
			names = append(names, member.Name)
		}
	}
	return names
}
