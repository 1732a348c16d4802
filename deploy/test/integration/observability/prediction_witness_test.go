package observability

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

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// bucketFaultDetectionTime bounds the time until both monitors know that one of them cannot reach the bucket.
const bucketFaultDetectionTime = witness.ReadInterval + witness.Timeout + 500*time.Millisecond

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

// witnessSubject identifies the subject of a headline by its role before the fault.
type witnessSubject int

const (
	primaryNode witnessSubject = iota + 1
	primaryMonitor
	standbyMonitor
)

// witnessFault is a test case of [TestPredictions_Witness].
type witnessFault struct {
	name         string
	inject       func(c *framework.Cluster, primary, standby framework.Machine)
	settleTime   time.Duration // 0 means QuickSettleDelay
	claim        failoverClaim
	code         diagnose.Code  // headline code; empty if there is no problem
	subject      witnessSubject // headline subject; 0 if the fault affects both machines
	wantProblem  string         // text that some status must list as a problem; empty if all are healthy
	wantAlert    bool           // the leader's metrics report a witness fault
	extraLosses  []nextLoss     // losses tested in the full suite in addition to the primary's machine
	needsWrite   bool           // only a write reveals the fault, so use FrequentGenerations
	extraTimeout time.Duration  // added to TakeoverTimeout
}

// TestPredictions_Witness is [TestPredictions] for two machines and a bucket. After capturing the status, it powers off
// the primary's entire machine. The check goes both ways: a predicted failover must happen, and so must a predicted
// outage. Some cases also lose the standby's machine, or only the primary's process.
//
// Cases alternate between placing the leader on the primary's machine and on the other. If RunsVariable is set, all
// variants run.
func TestPredictions_Witness(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	tryAll := os.Getenv(framework.RunsVariable) != ""
	for row, fault := range witnessFaults() {
		if tryAll && fault.claim != noFailover {
			fault.extraLosses = []nextLoss{standbyMachine, primaryProcess}
		}
		o := framework.TwoMachines()
		if fault.needsWrite {
			o.Monitor = framework.FrequentGenerations
		}
		for column, loss := range append([]nextLoss{primaryMachine}, fault.extraLosses...) {
			for variant, leader := range []string{"primary on leader's machine", "primary on follower's machine"} {
				if variant != (row+column)%2 && !tryAll {
					continue
				}
				t.Run(fmt.Sprint(fault.name, "/", leader, "/", loss), func(t *testing.T) {
					t.Parallel()
					framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) { checkWitnessPrediction(c, fault, variant == 0, loss) })
				})
			}
		}
	}
}

// witnessFaults returns the cases of [TestPredictions_Witness]. Add one for each new kind of fault.
func witnessFaults() []witnessFault {
	type machine = framework.Machine
	const (
		down      = "is down"
		unreached = "cannot reach the bucket"
		missing   = "bucket does not list"
		untested  = "bucket test did not pass"
	)
	return []witnessFault{
		{name: "no fault", claim: fullFailover, extraLosses: []nextLoss{standbyMachine}, inject: func(*framework.Cluster, machine, machine) {}},
		{name: "slow bucket", claim: fullFailover, extraTimeout: 2 * time.Second, inject: func(c *framework.Cluster, _, _ machine) {
			c.Bucket.SetFaults(fakebucket.Faults{Delay: 800 * time.Millisecond})
		}},

		// Machines.
		{
			name: "power loss", claim: noFailover, wantProblem: down,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *framework.Cluster, p, _ machine) { powerOffAndAwaitTakeover(c, p) },
		},
		{
			name: "disk hangs", claim: noFailover, wantProblem: "disk", needsWrite: true, settleTime: framework.StallDetectionTime, wantAlert: true,
			code: diagnose.DiskSlow, subject: primaryNode,
			inject: func(c *framework.Cluster, p, _ machine) {
				c.Disks.Stall(p.Node)
				c.Disks.HangLog(p.Monitor)
				c.HTTP.SendWithin(time.Second, http.MethodPut, framework.NodeAt(p.Node)+"/v1/kv/hangs", "v")
			},
		},
		{
			name: "link cut", claim: noFailover, wantProblem: down,
			code:   diagnose.NodeDown,
			inject: func(c *framework.Cluster, _, _ machine) { c.Machines.Partition() },
		},
		{
			name: "only the outdated machine starts", claim: noFailover, wantProblem: missing,
			code: diagnose.ClusterUnknown,
			inject: func(c *framework.Cluster, p, s machine) {
				powerOffAndAwaitTakeover(c, s)
				c.Machines.PowerOff(p)
				c.Machines.Start(s)
			},
		},
		{name: "empty disk", claim: fullFailover, inject: func(c *framework.Cluster, p, s machine) {
			c.Nodes.Crash(p.Node) // After a power loss, the empty node would wait half a minute for its name.
			loseMonitor(c, p)
			c.WaitInSync(s.Node)
			c.Nodes.Wipe(p.Node)
			c.Monitors.Wipe(p.Monitor)
			c.Machines.Start(p)
			c.Machines.WaitWitnessHealthy()
		}},

		// The monitor on the standby's machine.
		{
			name: "monitor crashed", claim: limitedFailover, wantProblem: down,
			code: diagnose.MonitorDown, subject: standbyMonitor,
			inject: func(c *framework.Cluster, _, s machine) {
				c.Monitors.Crash(s.Monitor)
			},
		},
		{
			name: "monitor removed", claim: limitedFailover, wantProblem: "only one monitor",
			code: diagnose.WitnessRedundant,
			inject: func(c *framework.Cluster, p, s machine) {
				loseMonitor(c, s)
				require.Empty(c.T, c.HTTP.Send(http.MethodDelete, framework.MonitorAt(p.Monitor)+wire.PathMonitors+"/"+s.Monitor, "").Code())
			},
		},
		{
			name: "monitor missing", claim: limitedFailover, wantProblem: missing, wantAlert: true,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			settleTime: bucketFaultDetectionTime, // Until a request times out, the bucket is not known to be at fault.
			inject: func(c *framework.Cluster, p, s machine) {
				loseMonitor(c, s)
				c.Machines.PartitionFromBucket(p)
				c.Machines.Start(s)
			},
		},

		// The bucket.
		{
			name: "unreachable for the standby", claim: limitedFailover, wantProblem: unreached, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			inject: func(c *framework.Cluster, _, s machine) { c.Machines.PartitionFromBucket(s) },
		},
		{
			name: "unreachable for the primary", claim: fullFailover, wantProblem: unreached, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.WitnessUnusable, subject: primaryMonitor,
			extraLosses: []nextLoss{standbyMachine}, inject: func(c *framework.Cluster, p, _ machine) { c.Machines.PartitionFromBucket(p) },
		},
		{
			name: "unreachable, and both machines start", claim: limitedFailover, wantProblem: unreached, wantAlert: true,
			code:       diagnose.WitnessUnusable,
			settleTime: framework.SettleDelay, extraLosses: []nextLoss{primaryProcess},
			inject: func(c *framework.Cluster, p, s machine) {
				c.Machines.PartitionFromBucket(p, s)
				c.Machines.PowerOff(p)
				c.Machines.PowerOff(s)
				c.Machines.Start(p)
				c.Machines.Start(s)
			},
		},
		{
			name: "unreachable, and then a machine is lost", claim: noFailover, wantProblem: unreached, settleTime: framework.SettleDelay,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *framework.Cluster, p, s machine) {
				c.Machines.PartitionFromBucket(p, s)
				c.Machines.PowerOff(p)
			},
		},
		{
			name: "a machine is lost, and then the bucket", claim: noFailover, wantProblem: "only until it restarts", wantAlert: true,
			code: diagnose.NodeDown, subject: primaryNode,
			settleTime: bucketFaultDetectionTime, inject: func(c *framework.Cluster, p, s machine) {
				powerOffAndAwaitTakeover(c, p)
				c.Machines.PartitionFromBucket(s)
			},
		},
		{name: "object deleted", claim: fullFailover, settleTime: bucketFaultDetectionTime, inject: func(c *framework.Cluster, _, _ machine) {
			c.Bucket.SetObjects(nil)
		}},
		{
			name: "object deleted while acquired", claim: noFailover, wantProblem: missing, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *framework.Cluster, p, _ machine) {
				powerOffAndAwaitTakeover(c, p)
				c.Bucket.SetObjects(nil)
			},
		},
		{
			name: "older object", claim: noFailover, wantProblem: down, settleTime: bucketFaultDetectionTime,
			code: diagnose.NodeDown,
			inject: func(c *framework.Cluster, _, _ machine) {
				older := c.Bucket.Objects()
				c.Machines.Partition()
				c.Eventually("a monitor acquires the witness", func() bool { return len(c.Machines.WitnessInSyncNames()) == 1 })
				c.Bucket.SetObjects(older)
			},
		},
		{
			name: "write responses lost", claim: limitedFailover, wantProblem: untested, wantAlert: true, needsWrite: true,
			code:       diagnose.WitnessUnusable,
			settleTime: 40 * time.Second, // Allows for a generation increment, a release and both monitors' self-tests in turn.
			inject: func(c *framework.Cluster, _, _ machine) {
				c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay, DropWriteResponses: true})
			},
		},
		{
			name: "unquoted ETags", claim: fullFailover, settleTime: framework.SettleDelay,
			inject: func(c *framework.Cluster, p, s machine) {
				c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay, UnquotedETags: true})
				for _, m := range []machine{s, p} { // Each monitor tests the object store on startup.
					c.Monitors.Crash(m.Monitor)
					c.Machines.Start(m)
				}
				c.Machines.WaitWitnessHealthy()
			},
		},
		{
			name: "conditions ignored", claim: limitedFailover, wantProblem: untested, wantAlert: true, settleTime: framework.SettleDelay,
			code: diagnose.WitnessUnusable,
			inject: func(c *framework.Cluster, _, s machine) {
				c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay, IgnoreConditions: true})
				c.Monitors.Crash(s.Monitor) // It tests the object store on startup.
				c.Machines.Start(s)
			},
		},
	}
}

// powerOffAndAwaitTakeover powers off m and waits until the other machine is serving alone.
func powerOffAndAwaitTakeover(c *framework.Cluster, m framework.Machine) {
	c.Machines.PowerOff(m)
	c.WaitInSync(m.Other().Node)
}

// loseMonitor crashes m's monitor and waits until its peer has acquired the witness and is the leader.
func loseMonitor(c *framework.Cluster, m framework.Machine) {
	c.Monitors.Crash(m.Monitor)
	c.Eventually("the other monitor acquires the witness", func() bool {
		return slices.Equal(c.Machines.WitnessInSyncNames(), []string{m.Other().Monitor})
	})
	time.Sleep(framework.BucketDelay) // Let the response arrive.
	c.Monitors.WaitReady(m.Other().Monitor)
}

// checkWitnessPrediction runs one case of [TestPredictions_Witness].
func checkWitnessPrediction(c *framework.Cluster, fault witnessFault, withLeader bool, loss nextLoss) {
	c.T.Cleanup(func() { crashAll(c) })
	first := c.Machines.PlacePrimary(withLeader)
	app := startApplication(c)
	c.Clients.MustPut("before", "v")
	fault.inject(c, first, first.Other())
	time.Sleep(cmp.Or(fault.settleTime, framework.QuickSettleDelay))

	all := currentPredictions(c)
	checkFindings(c, all)
	subject := map[witnessSubject]string{
		primaryNode: first.Node, primaryMonitor: first.Monitor, standbyMonitor: first.Other().Monitor,
	}[fault.subject]
	checkHeadline(c, all, headline{code: fault.code, anySubject: subject == ""}, subject)
	says := func(p prediction) bool {
		return strings.Contains(strings.Join(p.health.Problems, "\n"), fault.wantProblem)
	}
	require.True(c.T, slices.ContainsFunc(all, says), "no status reports %q: %v", fault.wantProblem, all)
	for _, p := range all {
		require.Equal(c.T, fault.wantProblem == "", p.health.ExitCode == health.Healthy, "%v", p)
		require.Equal(c.T, fault.wantProblem == "", p.noProblems, "%v", p)
		checkServedAsPredicted(c, p, true)
	}
	checkWitnessMetrics(c, fault.wantAlert)
	app.checkServedOrReported()

	all = slices.DeleteFunc(currentPredictions(c), func(p prediction) bool { return p.candidate == "" })
	require.Equal(c.T, fault.claim == noFailover, len(all) == 0, "%v", all)
	for _, p := range all {
		require.Equal(c.T, fault.claim == fullFailover, p.status.Maps[0].Failover.Possible, "%v", p)
	}
	if len(all) > 0 {
		checkSameFailover(c, all[0])
		checkLoss(c, all, loss, framework.TakeoverTimeout+fault.extraTimeout)
	}
}

// checkWitnessMetrics checks the witness alert metrics on the leader, if there is one.
func checkWitnessMetrics(c *framework.Cluster, inFault bool) {
	var text string
	for _, name := range c.Monitors.Names() {
		resp := c.HTTP.SendWithin(time.Millisecond, http.MethodGet, framework.MonitorAt(name)+"/metrics", "")
		if strings.Contains(string(resp.Body), "\nunderstudy_is_leader 1\n") {
			text = string(resp.Body)
		}
	}
	require.Equal(c.T, inFault, strings.Contains(text, "\nunderstudy_witness_unavailable 1\n"), "witness fault metric")
	require.NotContains(c.T, text, `monitor="`+framework.WitnessName+`"`)
}

// checkSameFailover asserts that the explain and map status endpoints agree with the cluster status.
func checkSameFailover(c *framework.Cluster, p prediction) {
	var explained wire.Explain
	var soloStatus wire.MapStatus
	require.NoError(c.T, json.Unmarshal(c.HTTP.Send(http.MethodGet, p.address+"/v1/explain", "").Body, &explained))
	require.NoError(c.T, json.Unmarshal(c.HTTP.Send(http.MethodGet, p.address+wire.PathMaps+"/default", "").Body, &soloStatus))
	require.Equal(c.T, p.status.Maps[0].Failover, soloStatus.Failover)
	require.Equal(c.T, soloStatus.Failover.Reason.Error(), explained.Maps[0].Prediction.Reason.Error())
}

// checkLoss injects a loss and compares the outcome with the predictions, which must all name a candidate.
func checkLoss(c *framework.Cluster, all []prediction, loss nextLoss, timeout time.Duration) {
	if loss == primaryProcess {
		checkTakeover(c, all, false)
		return
	}
	lost := framework.MachineHosting(all[0].primary)
	if loss == standbyMachine {
		lost = lost.Other()
	}
	c.Machines.PowerOff(lost)
	survivor, deadline, serving := lost.Other().Node, time.Now().Add(timeout), false
	for !serving && time.Now().Before(deadline) {
		time.Sleep(100 * time.Millisecond)
		serving = c.HTTP.SendWithin(time.Until(deadline), http.MethodPut, framework.NodeAt(survivor)+"/v1/kv/after", "v").Code() == ""
	}
	for _, p := range all {
		_, needed, _ := strings.Cut(p.health.Summary, "requests would wait if the machine of ")
		require.Equal(c.T, !strings.Contains(needed, lost.Node), serving, "%s is lost, and %v", lost.Node, p)
	}
	if serving {
		require.Equal(c.T, "v", string(c.HTTP.Get(framework.NodeAt(survivor), "before").Body))
	}
}
