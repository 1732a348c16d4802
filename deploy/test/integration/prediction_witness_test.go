package integration

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/health"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// bucketNoticed bounds the time until both monitors know that one of them cannot reach the bucket.
const bucketNoticed = witness.ReadInterval + witness.Timeout + 500*time.Millisecond

// nextLoss identifies what fails after the status has been captured.
type nextLoss string

const (
	primaryMachine nextLoss = "the primary's machine"
	standbyMachine nextLoss = "the standby's machine"
	primaryProcess nextLoss = "the primary's process"
)

// failoverClaim is the strongest claim that any status makes about failover.
type failoverClaim string

const (
	noFailover      failoverClaim = "not possible"
	limitedFailover failoverClaim = "limited"
	fullFailover    failoverClaim = "possible"
)

// bucketSubject identifies the subject of a headline by its role before the fault.
type bucketSubject int

const (
	primaryNode bucketSubject = iota + 1
	primaryMonitor
	standbyMonitor
)

// bucketFault is a test case of [TestPredictions_Witness].
type bucketFault struct {
	name        string
	inject      func(c *cluster, primary, standby sharedMachine)
	settle      time.Duration // 0 means quickSettleDelay
	promise     failoverClaim
	code        diagnose.Code // headline code; empty if there is no problem
	subject     bucketSubject // headline subject; 0 if the fault affects both machines
	named       string        // text that some status must list as a problem; empty if all are healthy
	alerts      bool          // the leader's metrics report a witness fault
	also        []nextLoss    // losses tested at full size in addition to the primary's machine
	generations bool          // only a write reveals the fault, so use frequentGenerations
	slower      time.Duration // added to takeoverTimeout
}

// TestPredictions_Witness is [TestPredictions] for two machines and a bucket. After capturing the status, it powers off
// the primary's entire machine. The check goes both ways: a predicted failover must happen, and so must a predicted
// outage. Some cases also lose the standby's machine, or only the primary's process.
//
// Cases alternate between placing the leader on the primary's machine and on the other. If runsVariable is set, all
// variants run.
func TestPredictions_Witness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	tryAll := os.Getenv(runsVariable) != ""
	for row, fault := range bucketFaults() {
		if tryAll && fault.promise != noFailover {
			fault.also = []nextLoss{standbyMachine, primaryProcess}
		}
		o := twoMachines()
		if fault.generations {
			o.monitor = frequentGenerations
		}
		for column, loss := range append([]nextLoss{primaryMachine}, fault.also...) {
			for variant, leader := range []string{"primary on leader's machine", "primary on follower's machine"} {
				if variant != (row+column)%2 && !tryAll {
					continue
				}
				t.Run(fmt.Sprint(fault.name, "/", leader, "/", loss), func(t *testing.T) {
					t.Parallel()
					withCluster(t, o, func(_ *testing.T, c *cluster) { c.tryBucketPrediction(fault, variant == 0, loss) })
				})
			}
		}
	}
}

// bucketFaults returns the cases of [TestPredictions_Witness]. Add one for each new kind of fault.
func bucketFaults() []bucketFault {
	type machine = sharedMachine
	const (
		down      = "is down"
		unreached = "cannot reach the bucket"
		missing   = "witness does not list"
		untested  = "bucket test did not pass"
	)
	return []bucketFault{
		{name: "no fault", promise: fullFailover, also: []nextLoss{standbyMachine}, inject: func(*cluster, machine, machine) {}},
		{name: "slow bucket", promise: fullFailover, slower: 2 * time.Second, inject: func(c *cluster, _, _ machine) {
			c.bucket.SetFaults(fakebucket.Faults{Delay: 800 * time.Millisecond})
		}},

		// Machines.
		{
			name: "power loss", promise: noFailover, named: down,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) { c.loseMachineOf(p) },
		},
		{
			name: "disk hangs", promise: noFailover, named: "disk", generations: true, settle: stallNoticed, alerts: true,
			code: diagnose.DiskSlow, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) {
				c.stallDisk(p.node)
				c.hangLog(p.monitor)
				c.http.sendWithin(time.Second, http.MethodPut, address(p.node)+"/v1/kv/hangs", "v")
			},
		},
		{
			name: "link cut", promise: noFailover, named: down,
			code:   diagnose.NodeDown,
			inject: func(c *cluster, _, _ machine) { c.cutMachines() },
		},
		{
			name: "only the outdated machine starts", promise: noFailover, named: missing,
			code: diagnose.ClusterUnknown,
			inject: func(c *cluster, p, s machine) {
				c.loseMachineOf(s)
				c.powerOffMachine(p)
				c.startMachine(s)
			},
		},
		{name: "empty disk", promise: fullFailover, inject: func(c *cluster, p, s machine) {
			c.crash(p.node) // After a power loss, the empty node would wait half a minute for its name.
			c.loseMonitor(p)
			c.waitInSync(s.node)
			c.wipe(p.node)
			c.wipeMonitor(p.monitor)
			c.startMachine(p)
			c.waitWitnessHealthy()
		}},

		// The monitor on the standby's machine.
		{
			name: "monitor crashed", promise: limitedFailover, named: down,
			code: diagnose.MonitorDown, subject: standbyMonitor,
			inject: func(c *cluster, _, s machine) {
				c.crashMonitorOf(s.monitor)
			},
		},
		{
			name: "monitor removed", promise: limitedFailover, named: "only one monitor",
			code: diagnose.WitnessRedundant,
			inject: func(c *cluster, p, s machine) {
				c.loseMonitor(s)
				require.Empty(c.t, c.http.send(http.MethodDelete, monitorAt(p.monitor)+wire.PathMonitors+"/"+s.monitor, "").code())
			},
		},
		{
			name: "monitor missing", promise: limitedFailover, named: missing, alerts: true,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			inject: func(c *cluster, p, s machine) {
				c.loseMonitor(s)
				c.cutBucket(p)
				c.startMachine(s)
			},
		},

		// The bucket.
		{
			name: "unreachable for the standby", promise: limitedFailover, named: unreached, alerts: true, settle: bucketNoticed,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			inject: func(c *cluster, _, s machine) { c.cutBucket(s) },
		},
		{
			name: "unreachable for the primary", promise: fullFailover, named: unreached, alerts: true, settle: bucketNoticed,
			code: diagnose.WitnessUnusable, subject: primaryMonitor,
			also: []nextLoss{standbyMachine}, inject: func(c *cluster, p, _ machine) { c.cutBucket(p) },
		},
		{
			name: "unreachable, and both machines start", promise: limitedFailover, named: unreached, alerts: true,
			code:   diagnose.WitnessUnusable,
			settle: settleDelay, also: []nextLoss{primaryProcess},
			inject: func(c *cluster, p, s machine) {
				c.cutBucket(p, s)
				c.powerOffMachine(p)
				c.powerOffMachine(s)
				c.startMachine(p)
				c.startMachine(s)
			},
		},
		{
			name: "unreachable, and then a machine is lost", promise: noFailover, named: unreached, settle: settleDelay,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, s machine) {
				c.cutBucket(p, s)
				c.powerOffMachine(p)
			},
		},
		{
			name: "a machine is lost, and then the bucket", promise: noFailover, named: "only until it restarts", alerts: true,
			code: diagnose.NodeDown, subject: primaryNode,
			settle: bucketNoticed, inject: func(c *cluster, p, s machine) {
				c.loseMachineOf(p)
				c.cutBucket(s)
			},
		},
		{name: "object deleted", promise: fullFailover, settle: bucketNoticed, inject: func(c *cluster, _, _ machine) {
			c.bucket.SetObjects(nil)
		}},
		{
			name: "object deleted while acquired", promise: noFailover, named: missing, alerts: true, settle: bucketNoticed,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) {
				c.loseMachineOf(p)
				c.bucket.SetObjects(nil)
			},
		},
		{
			name: "older object", promise: noFailover, named: down, settle: bucketNoticed,
			code: diagnose.NodeDown,
			inject: func(c *cluster, _, _ machine) {
				older := c.bucket.Objects()
				c.cutMachines()
				c.eventually("a monitor acquires the witness", func() bool { return len(c.namesInObject()) == 1 })
				c.bucket.SetObjects(older)
			},
		},
		{
			name: "write responses lost", promise: limitedFailover, named: untested, alerts: true, generations: true,
			code:   diagnose.WitnessUnusable,
			settle: 40 * time.Second, // Allows for a generation increment, a release and both monitors' self-tests in turn.
			inject: func(c *cluster, _, _ machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, DropsWriteResponses: true})
			},
		},
		{
			name: "unquoted ETags", promise: fullFailover, settle: settleDelay,
			inject: func(c *cluster, p, s machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, UnquotedETags: true})
				for _, m := range []machine{s, p} { // Each monitor tests the object store on startup.
					c.crashMonitorOf(m.monitor)
					c.startMachine(m)
				}
				c.waitWitnessHealthy()
			},
		},
		{
			name: "conditions ignored", promise: limitedFailover, named: untested, alerts: true, settle: settleDelay,
			code: diagnose.WitnessUnusable,
			inject: func(c *cluster, _, s machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, IgnoresConditions: true})
				c.crashMonitorOf(s.monitor) // It tests the object store on startup.
				c.startMachine(s)
			},
		},
	}
}

// loseMachineOf powers off m and waits until the other machine is serving alone.
func (c *cluster) loseMachineOf(m sharedMachine) {
	c.powerOffMachine(m)
	c.waitInSync(m.other().node)
}

// loseMonitor crashes m's monitor and waits until its peer has acquired the witness and is the leader.
func (c *cluster) loseMonitor(m sharedMachine) {
	c.crashMonitorOf(m.monitor)
	c.eventually("the other monitor acquires the witness", func() bool {
		return slices.Equal(c.namesInObject(), []string{m.other().monitor})
	})
	time.Sleep(bucketDelay) // Let the response arrive.
	c.waitReady(m.other().monitor)
}

// tryBucketPrediction runs one case of [TestPredictions_Witness].
func (c *cluster) tryBucketPrediction(fault bucketFault, withLeader bool, loss nextLoss) {
	c.t.Cleanup(c.crashAll)
	first := c.placePrimary(withLeader)
	c.mustPut("before", "v")
	fault.inject(c, first, first.other())
	time.Sleep(cmp.Or(fault.settle, quickSettleDelay))

	all := c.predictions()
	c.checkFindings(all)
	subject := map[bucketSubject]string{
		primaryNode: first.node, primaryMonitor: first.monitor, standbyMonitor: first.other().monitor,
	}[fault.subject]
	c.checkHeadline(all, headline{code: fault.code, anySubject: subject == ""}, subject)
	says := func(p prediction) bool { return strings.Contains(strings.Join(p.health.Problems, "\n"), fault.named) }
	require.True(c.t, slices.ContainsFunc(all, says), "no status reports %q: %v", fault.named, all)
	for _, p := range all {
		require.Equal(c.t, fault.named == "", p.health.Code == health.Healthy, "%v", p)
		require.Equal(c.t, fault.named == "", p.noProblems, "%v", p)
		c.checkServedAsPredicted(p, true)
	}
	c.checkBucketMetrics(fault.alerts)

	all = slices.DeleteFunc(c.predictions(), func(p prediction) bool { return p.candidate == "" })
	require.Equal(c.t, fault.promise == noFailover, len(all) == 0, "%v", all)
	for _, p := range all {
		require.Equal(c.t, fault.promise == fullFailover, p.status.Maps[0].Failover.Possible, "%v", p)
	}
	if len(all) > 0 {
		c.checkSameFailover(all[0])
		c.checkLoss(all, loss, takeoverTimeout+fault.slower)
	}
}

// checkBucketMetrics checks the witness alert metrics on the leader, if there is one.
func (c *cluster) checkBucketMetrics(inFault bool) {
	var text string
	for _, name := range c.monitorNames() {
		a := c.http.sendWithin(time.Millisecond, http.MethodGet, monitorAt(name)+"/metrics", "")
		if strings.Contains(string(a.body), "\nunderstudy_is_leader 1\n") {
			text = string(a.body)
		}
	}
	require.Equal(c.t, inFault, strings.Contains(text, "\nunderstudy_bucket_trouble 1\n"), "witness fault metric")
	require.NotContains(c.t, text, `monitor="`+bucketName+`"`)
}

// checkSameFailover asserts that the explain and map status endpoints agree with the cluster status.
func (c *cluster) checkSameFailover(p prediction) {
	var explained wire.Explain
	var alone wire.MapStatus
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+"/v1/explain", "").body, &explained))
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+wire.PathMaps+"/default", "").body, &alone))
	require.Equal(c.t, p.status.Maps[0].Failover, alone.Failover)
	require.Equal(c.t, alone.Failover.Reason, explained.Maps[0].Prediction.Reason)
}

// checkLoss injects a loss and compares the outcome with the predictions, which must all name a candidate.
func (c *cluster) checkLoss(all []prediction, loss nextLoss, timeout time.Duration) {
	if loss == primaryProcess {
		c.checkTakeover(all, false)
		return
	}
	lost := machineOf(all[0].primary)
	if loss == standbyMachine {
		lost = lost.other()
	}
	c.powerOffMachine(lost)
	stays, deadline, serves := lost.other().node, time.Now().Add(timeout), false
	for !serves && time.Now().Before(deadline) {
		time.Sleep(100 * time.Millisecond)
		serves = c.http.sendWithin(time.Until(deadline), http.MethodPut, address(stays)+"/v1/kv/after", "v").code() == ""
	}
	for _, p := range all {
		_, needed, _ := strings.Cut(p.health.Summary, "requests would wait if the machine of ")
		require.Equal(c.t, !strings.Contains(needed, lost.node), serves, "%s is lost, and %v", lost.node, p)
	}
	if serves {
		require.Equal(c.t, "v", string(c.http.get(address(stays), "before").body))
	}
}
