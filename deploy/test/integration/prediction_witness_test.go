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

	"understudy.example/client/operations/health"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/diagnose"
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
	inject       func(c *cluster, primary, standby sharedMachine)
	settleTime   time.Duration // 0 means quickSettleDelay
	claim        failoverClaim
	code         diagnose.Code  // headline code; empty if there is no problem
	subject      witnessSubject // headline subject; 0 if the fault affects both machines
	wantProblem  string         // text that some status must list as a problem; empty if all are healthy
	wantAlert    bool           // the leader's metrics report a witness fault
	extraLosses  []nextLoss     // losses tested in the full suite in addition to the primary's machine
	needsWrite   bool           // only a write reveals the fault, so use frequentGenerations
	extraTimeout time.Duration  // added to takeoverTimeout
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
	for row, fault := range witnessFaults() {
		if tryAll && fault.claim != noFailover {
			fault.extraLosses = []nextLoss{standbyMachine, primaryProcess}
		}
		o := twoMachines()
		if fault.needsWrite {
			o.monitor = frequentGenerations
		}
		for column, loss := range append([]nextLoss{primaryMachine}, fault.extraLosses...) {
			for variant, leader := range []string{"primary on leader's machine", "primary on follower's machine"} {
				if variant != (row+column)%2 && !tryAll {
					continue
				}
				t.Run(fmt.Sprint(fault.name, "/", leader, "/", loss), func(t *testing.T) {
					t.Parallel()
					withCluster(t, o, func(_ *testing.T, c *cluster) { checkWitnessPrediction(c, fault, variant == 0, loss) })
				})
			}
		}
	}
}

// witnessFaults returns the cases of [TestPredictions_Witness]. Add one for each new kind of fault.
func witnessFaults() []witnessFault {
	type machine = sharedMachine
	const (
		down      = "is down"
		unreached = "cannot reach the bucket"
		missing   = "witness does not list"
		untested  = "bucket test did not pass"
	)
	return []witnessFault{
		{name: "no fault", claim: fullFailover, extraLosses: []nextLoss{standbyMachine}, inject: func(*cluster, machine, machine) {}},
		{name: "slow bucket", claim: fullFailover, extraTimeout: 2 * time.Second, inject: func(c *cluster, _, _ machine) {
			c.bucket.SetFaults(fakebucket.Faults{Delay: 800 * time.Millisecond})
		}},

		// Machines.
		{
			name: "power loss", claim: noFailover, wantProblem: down,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) { powerOffAndAwaitTakeover(c, p) },
		},
		{
			name: "disk hangs", claim: noFailover, wantProblem: "disk", needsWrite: true, settleTime: stallDetectionTime, wantAlert: true,
			code: diagnose.DiskSlow, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) {
				c.stallDisk(p.node)
				c.hangLog(p.monitor)
				c.http.sendWithin(time.Second, http.MethodPut, address(p.node)+"/v1/kv/hangs", "v")
			},
		},
		{
			name: "link cut", claim: noFailover, wantProblem: down,
			code:   diagnose.NodeDown,
			inject: func(c *cluster, _, _ machine) { c.partitionMachines() },
		},
		{
			name: "only the outdated machine starts", claim: noFailover, wantProblem: missing,
			code: diagnose.ClusterUnknown,
			inject: func(c *cluster, p, s machine) {
				powerOffAndAwaitTakeover(c, s)
				c.powerOffMachine(p)
				c.startMachine(s)
			},
		},
		{name: "empty disk", claim: fullFailover, inject: func(c *cluster, p, s machine) {
			c.crash(p.node) // After a power loss, the empty node would wait half a minute for its name.
			loseMonitor(c, p)
			c.waitInSync(s.node)
			c.wipe(p.node)
			c.wipeMonitor(p.monitor)
			c.startMachine(p)
			c.waitWitnessHealthy()
		}},

		// The monitor on the standby's machine.
		{
			name: "monitor crashed", claim: limitedFailover, wantProblem: down,
			code: diagnose.MonitorDown, subject: standbyMonitor,
			inject: func(c *cluster, _, s machine) {
				c.crashMonitor(s.monitor)
			},
		},
		{
			name: "monitor removed", claim: limitedFailover, wantProblem: "only one monitor",
			code: diagnose.WitnessRedundant,
			inject: func(c *cluster, p, s machine) {
				loseMonitor(c, s)
				require.Empty(c.t, c.http.send(http.MethodDelete, monitorAt(p.monitor)+wire.PathMonitors+"/"+s.monitor, "").code())
			},
		},
		{
			name: "monitor missing", claim: limitedFailover, wantProblem: missing, wantAlert: true,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			inject: func(c *cluster, p, s machine) {
				loseMonitor(c, s)
				c.partitionFromBucket(p)
				c.startMachine(s)
			},
		},

		// The bucket.
		{
			name: "unreachable for the standby", claim: limitedFailover, wantProblem: unreached, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.WitnessUnusable, subject: standbyMonitor,
			inject: func(c *cluster, _, s machine) { c.partitionFromBucket(s) },
		},
		{
			name: "unreachable for the primary", claim: fullFailover, wantProblem: unreached, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.WitnessUnusable, subject: primaryMonitor,
			extraLosses: []nextLoss{standbyMachine}, inject: func(c *cluster, p, _ machine) { c.partitionFromBucket(p) },
		},
		{
			name: "unreachable, and both machines start", claim: limitedFailover, wantProblem: unreached, wantAlert: true,
			code:       diagnose.WitnessUnusable,
			settleTime: settleDelay, extraLosses: []nextLoss{primaryProcess},
			inject: func(c *cluster, p, s machine) {
				c.partitionFromBucket(p, s)
				c.powerOffMachine(p)
				c.powerOffMachine(s)
				c.startMachine(p)
				c.startMachine(s)
			},
		},
		{
			name: "unreachable, and then a machine is lost", claim: noFailover, wantProblem: unreached, settleTime: settleDelay,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, s machine) {
				c.partitionFromBucket(p, s)
				c.powerOffMachine(p)
			},
		},
		{
			name: "a machine is lost, and then the bucket", claim: noFailover, wantProblem: "only until it restarts", wantAlert: true,
			code: diagnose.NodeDown, subject: primaryNode,
			settleTime: bucketFaultDetectionTime, inject: func(c *cluster, p, s machine) {
				powerOffAndAwaitTakeover(c, p)
				c.partitionFromBucket(s)
			},
		},
		{name: "object deleted", claim: fullFailover, settleTime: bucketFaultDetectionTime, inject: func(c *cluster, _, _ machine) {
			c.bucket.SetObjects(nil)
		}},
		{
			name: "object deleted while acquired", claim: noFailover, wantProblem: missing, wantAlert: true, settleTime: bucketFaultDetectionTime,
			code: diagnose.NodeDown, subject: primaryNode,
			inject: func(c *cluster, p, _ machine) {
				powerOffAndAwaitTakeover(c, p)
				c.bucket.SetObjects(nil)
			},
		},
		{
			name: "older object", claim: noFailover, wantProblem: down, settleTime: bucketFaultDetectionTime,
			code: diagnose.NodeDown,
			inject: func(c *cluster, _, _ machine) {
				older := c.bucket.Objects()
				c.partitionMachines()
				c.eventually("a monitor acquires the witness", func() bool { return len(c.witnessInSyncNames()) == 1 })
				c.bucket.SetObjects(older)
			},
		},
		{
			name: "write responses lost", claim: limitedFailover, wantProblem: untested, wantAlert: true, needsWrite: true,
			code:       diagnose.WitnessUnusable,
			settleTime: 40 * time.Second, // Allows for a generation increment, a release and both monitors' self-tests in turn.
			inject: func(c *cluster, _, _ machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, DropWriteResponses: true})
			},
		},
		{
			name: "unquoted ETags", claim: fullFailover, settleTime: settleDelay,
			inject: func(c *cluster, p, s machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, UnquotedETags: true})
				for _, m := range []machine{s, p} { // Each monitor tests the object store on startup.
					c.crashMonitor(m.monitor)
					c.startMachine(m)
				}
				c.waitWitnessHealthy()
			},
		},
		{
			name: "conditions ignored", claim: limitedFailover, wantProblem: untested, wantAlert: true, settleTime: settleDelay,
			code: diagnose.WitnessUnusable,
			inject: func(c *cluster, _, s machine) {
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, IgnoreConditions: true})
				c.crashMonitor(s.monitor) // It tests the object store on startup.
				c.startMachine(s)
			},
		},
	}
}

// powerOffAndAwaitTakeover powers off m and waits until the other machine is serving alone.
func powerOffAndAwaitTakeover(c *cluster, m sharedMachine) {
	c.powerOffMachine(m)
	c.waitInSync(m.other().node)
}

// loseMonitor crashes m's monitor and waits until its peer has acquired the witness and is the leader.
func loseMonitor(c *cluster, m sharedMachine) {
	c.crashMonitor(m.monitor)
	c.eventually("the other monitor acquires the witness", func() bool {
		return slices.Equal(c.witnessInSyncNames(), []string{m.other().monitor})
	})
	time.Sleep(bucketDelay) // Let the response arrive.
	c.waitReady(m.other().monitor)
}

// checkWitnessPrediction runs one case of [TestPredictions_Witness].
func checkWitnessPrediction(c *cluster, fault witnessFault, withLeader bool, loss nextLoss) {
	c.t.Cleanup(func() { crashAll(c) })
	first := c.placePrimary(withLeader)
	app := startApplication(c)
	c.mustPut("before", "v")
	fault.inject(c, first, first.other())
	time.Sleep(cmp.Or(fault.settleTime, quickSettleDelay))

	all := currentPredictions(c)
	checkFindings(c, all)
	subject := map[witnessSubject]string{
		primaryNode: first.node, primaryMonitor: first.monitor, standbyMonitor: first.other().monitor,
	}[fault.subject]
	checkHeadline(c, all, headline{code: fault.code, anySubject: subject == ""}, subject)
	says := func(p prediction) bool {
		return strings.Contains(strings.Join(p.health.Problems, "\n"), fault.wantProblem)
	}
	require.True(c.t, slices.ContainsFunc(all, says), "no status reports %q: %v", fault.wantProblem, all)
	for _, p := range all {
		require.Equal(c.t, fault.wantProblem == "", p.health.ExitCode == health.Healthy, "%v", p)
		require.Equal(c.t, fault.wantProblem == "", p.noProblems, "%v", p)
		checkServedAsPredicted(c, p, true)
	}
	checkWitnessMetrics(c, fault.wantAlert)
	app.checkServedOrReported()

	all = slices.DeleteFunc(currentPredictions(c), func(p prediction) bool { return p.candidate == "" })
	require.Equal(c.t, fault.claim == noFailover, len(all) == 0, "%v", all)
	for _, p := range all {
		require.Equal(c.t, fault.claim == fullFailover, p.status.Maps[0].Failover.Possible, "%v", p)
	}
	if len(all) > 0 {
		checkSameFailover(c, all[0])
		checkLoss(c, all, loss, takeoverTimeout+fault.extraTimeout)
	}
}

// checkWitnessMetrics checks the witness alert metrics on the leader, if there is one.
func checkWitnessMetrics(c *cluster, inFault bool) {
	var text string
	for _, name := range c.monitorNames() {
		resp := c.http.sendWithin(time.Millisecond, http.MethodGet, monitorAt(name)+"/metrics", "")
		if strings.Contains(string(resp.body), "\nunderstudy_is_leader 1\n") {
			text = string(resp.body)
		}
	}
	require.Equal(c.t, inFault, strings.Contains(text, "\nunderstudy_witness_unavailable 1\n"), "witness fault metric")
	require.NotContains(c.t, text, `monitor="`+witnessName+`"`)
}

// checkSameFailover asserts that the explain and map status endpoints agree with the cluster status.
func checkSameFailover(c *cluster, p prediction) {
	var explained wire.Explain
	var soloStatus wire.MapStatus
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+"/v1/explain", "").body, &explained))
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, p.address+wire.PathMaps+"/default", "").body, &soloStatus))
	require.Equal(c.t, p.status.Maps[0].Failover, soloStatus.Failover)
	require.Equal(c.t, soloStatus.Failover.Reason.Error(), explained.Maps[0].Prediction.Reason.Error())
}

// checkLoss injects a loss and compares the outcome with the predictions, which must all name a candidate.
func checkLoss(c *cluster, all []prediction, loss nextLoss, timeout time.Duration) {
	if loss == primaryProcess {
		checkTakeover(c, all, false)
		return
	}
	lost := machineHosting(all[0].primary)
	if loss == standbyMachine {
		lost = lost.other()
	}
	c.powerOffMachine(lost)
	survivor, deadline, serving := lost.other().node, time.Now().Add(timeout), false
	for !serving && time.Now().Before(deadline) {
		time.Sleep(100 * time.Millisecond)
		serving = c.http.sendWithin(time.Until(deadline), http.MethodPut, address(survivor)+"/v1/kv/after", "v").code() == ""
	}
	for _, p := range all {
		_, needed, _ := strings.Cut(p.health.Summary, "requests would wait if the machine of ")
		require.Equal(c.t, !strings.Contains(needed, lost.node), serving, "%s is lost, and %v", lost.node, p)
	}
	if serving {
		require.Equal(c.t, "v", string(c.http.get(address(survivor), "before").body))
	}
}
