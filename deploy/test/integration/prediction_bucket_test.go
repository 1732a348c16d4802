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

// bucketNoticed is the time in which both monitors learn that one of them does not reach the bucket.
const bucketNoticed = witness.ReadInterval + witness.Timeout + 500*time.Millisecond

// nextLoss is what fails after the status was taken.
type nextLoss string

const (
	primaryMachine nextLoss = "the primary's machine"
	standbyMachine nextLoss = "the standby's machine"
	primaryProcess nextLoss = "the primary's process"
)

// failoverClaim is the most that any status says about a failover.
type failoverClaim string

const (
	noFailover      failoverClaim = "not possible"
	limitedFailover failoverClaim = "limited"
	fullFailover    failoverClaim = "possible"
)

// bucketSubject is the process that a headline is about, by its role before the fault.
type bucketSubject int

const (
	primaryNode bucketSubject = iota + 1
	primaryMonitor
	standbyMonitor
)

// bucketFault is a row of [TestPredictions_Witness].
type bucketFault struct {
	name        string
	inject      func(c *cluster, primary, standby sharedMachine)
	settle      time.Duration // 0: quickSettleDelay
	promise     failoverClaim
	code        diagnose.Code // of the headline; "": no problem
	subject     bucketSubject // of the headline; 0: the fault affects both machines
	named       string        // a text that the problems of a status must have; "": all is well everywhere
	alerts      bool          // the leader exports that the bucket is in trouble
	also        []nextLoss    // what the full size tries besides the loss of the primary's machine
	generations bool          // only a write shows the fault, so stamps come more often
	slower      time.Duration // is added to takeoverTimeout
}

// TestPredictions_Witness is [TestPredictions] for two machines and a bucket. After the status was taken, it cuts the
// power of the primary's whole machine. It compares in both directions: what a status has promised happens, and what it
// has warned of happens too. Some rows also lose the standby's machine, or only the primary's process.
//
// The leading monitor is at the primary's machine and at the other in turn. With runsVariable set, it tries all variants.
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
			for variant, leader := range []string{"beside the leader", "beside the other monitor"} {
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

// bucketFaults returns the table of [TestPredictions_Witness]. Each new kind of fault gets a row.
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
			name: "without power", promise: noFailover, named: down,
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
			c.crash(p.node) // After a power cut, the empty node would wait half a minute for its name.
			c.loseMonitor(p)
			c.waitInSync(s.node)
			c.wipe(p.node)
			c.wipeMonitor(p.monitor)
			c.startMachine(p)
			c.waitWitnessHealthy()
		}},

		// The monitor beside the standby.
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
			name: "object deleted while one holds", promise: noFailover, named: missing, alerts: true, settle: bucketNoticed,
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
				c.eventually("a monitor has the bucket's vote", func() bool { return len(c.namesInObject()) == 1 })
				c.bucket.SetObjects(older)
			},
		},
		{
			name: "writes get no answer", promise: limitedFailover, named: untested, alerts: true, generations: true,
			code:   diagnose.WitnessUnusable,
			settle: 40 * time.Second, // It has room for a stamp, a share, and the test of one monitor after the other.
			inject: func(c *cluster, _, _ machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, LosesResponses: true})
			},
		},
		{
			name: "unquoted ETags", promise: fullFailover, settle: settleDelay,
			inject: func(c *cluster, p, s machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, UnquotedETags: true})
				for _, m := range []machine{s, p} { // Each monitor tests the store at its start.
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
				c.crashMonitorOf(s.monitor) // It tests the store at its start.
				c.startMachine(s)
			},
		},
	}
}

// loseMachineOf cuts the power of a machine, and waits until the other goes on alone.
func (c *cluster) loseMachineOf(m sharedMachine) {
	c.powerOffMachine(m)
	c.waitInSync(m.other().node)
}

// loseMonitor crashes the monitor of a machine, and waits until the other leads with the bucket's vote.
func (c *cluster) loseMonitor(m sharedMachine) {
	c.crashMonitorOf(m.monitor)
	c.eventually("the other monitor has the bucket's vote", func() bool {
		return slices.Equal(c.namesInObject(), []string{m.other().monitor})
	})
	time.Sleep(bucketDelay) // The answer arrives.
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
	require.True(c.t, slices.ContainsFunc(all, says), "no status says %q: %v", fault.named, all)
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

// checkBucketMetrics checks the series of the alerts at the leading monitor, if there is one.
func (c *cluster) checkBucketMetrics(inFault bool) {
	var text string
	for _, name := range c.monitorNames() {
		a := c.http.sendWithin(time.Millisecond, http.MethodGet, monitorAt(name)+"/metrics", "")
		if strings.Contains(string(a.body), "\nunderstudy_is_leader 1\n") {
			text = string(a.body)
		}
	}
	require.Equal(c.t, inFault, strings.Contains(text, "\nunderstudy_bucket_trouble 1\n"), "the alert for the bucket")
	require.NotContains(c.t, text, `monitor="`+bucketName+`"`)
}

// checkSameFailover requires that the explanation and the status of the map alone agree with the cluster's status.
func (c *cluster) checkSameFailover(p prediction) {
	var explained wire.Explain
	var alone wire.MapStatus
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+"/v1/explain", "").body, &explained))
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+wire.PathMaps+"/default", "").body, &alone))
	require.Equal(c.t, p.status.Maps[0].Failover, alone.Failover)
	require.Equal(c.t, alone.Failover.Reason, explained.Maps[0].IfPrimaryDied.Reason)
}

// checkLoss causes a loss, and compares with predictions that all name a candidate.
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
