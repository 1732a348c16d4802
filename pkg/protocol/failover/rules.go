package failover

import (
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Rule is one row of the monitor's table. For each map, the first row whose condition
// holds applies.
type Rule struct {
	Name string
	// When and Do describe the condition and the action, for the log and for client
	// -explain.
	When, Do string

	when func(*facts) bool
	do   func(*decision) // nil: nothing
}

// The rules that replace a primary. Each is the cause of the change that it begins.
const (
	causeDown      = "primary-down"
	causeRestarted = "primary-restarted"
	causeReplaced  = "primary-replaced"
	causeCorrupt   = "primary-corrupt"
	// The primary is up, and a standby relieves it: see relief.go.
	causeClosed = "primary-closed"
	causeDisk   = "primary-disk"
	causeBusy   = "primary-busy"
	causeFull   = "primary-full"
	// The monitor begins a switchover: see switchover.go.
	causeStopping    = "primary-stopping"
	causeMaintenance = "primary-maintenance"
	causeLeaving     = "primary-leaving"
	causeBalance     = "primary-balance"
)

// The rules that change the members: see members.go.
const (
	ruleWanted   = "members-wanted"
	ruleReplaced = "member-replaced"
	ruleStepsIn  = "spare-steps-in"
)

// whyPaused is the reason for no failover while an operator has paused them.
const whyPaused = "failover is paused: resume it with client -resume"

// ruleAwaited applies for a moment after every command, so it is not logged.
const ruleAwaited = "outcome-awaited"

// These rules apply to hundreds of maps at the same time, so they are logged for the default map only.
// A suspected node has lines of its own.
const (
	ruleLearning  = "learning"
	ruleSuspected = "primary-suspected"
)

// Rules returns the monitor's rules in their order.
func Rules() []Rule {
	return []Rule{
		{
			"switchover-aborted", "a planned change of the primary can no longer succeed", "give it up, log why, and apply the rules again",
			func(s *facts) bool { return s.whyAbort() != "" }, (*decision).abort,
		},
		{
			"not-leader", "this monitor does not lead the registry", "nothing: the leader decides",
			func(s *facts) bool { return !s.leader || s.reg.Cluster == "" }, (*decision).dropFinishedReport,
		},
		{
			ruleLearning, "the monitor has just started, was suspended, or heard no node", "wait one expiry: a silent node may still be up",
			func(s *facts) bool { return s.Learning(s.now) }, nil,
		},
		{
			"registry-behind", "a node reports a higher epoch or version than the registry's, or a stamp that the registry does not know", "promote no replica until the registry is restored or adopted",
			func(s *facts) bool { return s.whyBehind() != "" }, func(s *decision) { s.refuse(LogError, s.whyBehind()) },
		},
		{
			ruleAwaited, "a command on this version was just proposed, or a node reports a newer version", "wait for the outcome",
			(*facts).outcomeAwaited, nil,
		},
		{
			"birth-held", "the map never had a primary, and a refused node has taken part in an epoch", "wait for client -adopt, or for client -create-map default",
			func(s *facts) bool { return s.whyBirthHeld() != "" }, (*decision).holdBirth,
		},
		{
			"birth-members", "the map has no members, and enough nodes were heard or the birth wait is over", "make them members",
			func(s *facts) bool { return len(s.firstMembers()) > 0 }, (*decision).setFirstMembers,
		},
		{
			"birth-waits", "the map has no members yet", "wait for nodes",
			func(s *facts) bool { return len(s.rec.Members) == 0 }, nil,
		},
		{
			"birth-primary", "the map has members and never had a primary", "promote the first one by name",
			func(s *facts) bool { return s.rec.Epoch == 0 }, (*decision).promoteFirst,
		},
		{
			"failover-served", "the new primary of a failover serves", "write the times of the failover to the history",
			func(s *facts) bool { return s.serves && s.g.failover.isCommitted() }, (*decision).completeFailover,
		},
		{
			"operator-failover", "an operator has ordered a failover", "promote the chosen replica, without the old primary's help",
			func(s *facts) bool { return s.inPhase(registry.KindFailover, planBegun, planPromoting) }, (*decision).promoteOrdered,
		},
		{
			"operator-override", "an operator has ordered an override, to a replica that is not in sync", "promote it, alone in the in-sync set",
			func(s *facts) bool { return s.inPhase(registry.KindOverride, planBegun, planPromoting) }, (*decision).promoteOverride,
		},
		{
			"switchover-seal", "a switchover begins", "ask the primary to seal",
			func(s *facts) bool { return s.inPhase(registry.KindSwitchover, planBegun, planBegun) }, (*decision).askSeal,
		},
		{
			"switchover-promote", "the primary is sealed, and its successor has every record", "promote the successor",
			func(s *facts) bool { return s.inPhase(registry.KindSwitchover, planSealed, planPromoting) }, (*decision).promoteSealed,
		},
		{
			"switchover-waits", "a planned change of the primary is under way", "wait for the seal, or until the new primary serves",
			func(s *facts) bool { return s.g.plan != nil }, nil,
		},
		{
			"paused", "the primary cannot serve, and an operator has paused failover", "wait for client -resume",
			func(s *facts) bool { return s.cause != "" && s.reg.Settings.Paused }, func(s *decision) { s.refuse(LogWarn, whyPaused) },
		},
		{
			"leader-deaf", "this monitor does not hear the primary, and another monitor does", "transfer the leadership to that monitor, at most once per 10 s",
			func(s *facts) bool { return s.betterLeader() != "" }, (*decision).handOverLead,
		},
		failoverRule(causeDown, "the primary is down and a candidate is ready", "promote it"),
		failoverRule(causeRestarted, "the primary's process has restarted", "promote a standby that is in sync, or else the same node in the next epoch"),
		failoverRule(causeReplaced, "the primary's node returned with an empty data directory", "promote a standby that is in sync"),
		failoverRule(causeCorrupt, "the primary's journal is damaged", "promote a standby that is in sync"),
		failoverRule(causeClosed, "the primary answers no new connections, neither the monitor's nor another node's, and a standby does", "promote the standby, at most once in ten minutes"),
		failoverRule(causeDisk, "the primary's disk has not completed a write for 2 s, and a standby's disk is much faster", "promote the standby"),
		failoverRule(causeBusy, "the primary has been busy with one batch for 2 s, and a standby is much faster", "promote the standby"),
		failoverRule(causeFull, "the primary's disk is full, and a standby has room", "promote the standby, at most once in ten minutes"),
		{
			"failover-refused", "the primary cannot serve, and no replica in sync can be promoted", "wait for one of them, and log which",
			func(s *facts) bool { return s.cause != "" }, func(s *decision) { s.refuse(s.primary.alarm(LogError), s.whyNone) },
		},
		{
			"standby-stopping", "a standby that is in sync is stopping", "mark it as leaving, so that the primary removes it from the set",
			func(s *facts) bool { return s.stoppingStandby() != nil }, (*decision).markStopping,
		},
		switchoverRule(causeStopping, "the primary is stopping, and a standby can take over", "begin a switchover to it"),
		switchoverRule(causeMaintenance, "the primary is in maintenance, and a standby can take over", "begin a switchover to it"),
		switchoverRule(causeLeaving, "the primary is not a member any more, and a standby can take over", "begin a switchover to it"),
		membersRule(ruleWanted, "the map has fewer members than wanted copies, and there is a spare", "make it a member"),
		membersRule(ruleReplaced, "a member's node was removed or is missing, or there are more members than wanted copies", "take the member out, and put a spare in its place if one is needed"),
		membersRule(ruleStepsIn, "such a member's copy is still needed, and there is a spare", "make the spare an additional member, and wait until it is in sync"),
		{
			ruleSuspected, "the primary is suspected, and not declared down yet", "wait for the probes",
			func(s *facts) bool { return s.primary.suspicion != nil }, nil,
		},
		{
			"switchover-wanted", "the primary must be replaced, and no standby can take over", "log what the switchover waits for",
			func(s *facts) bool { return s.whySwitchoverWaits() != "" },
			func(s *decision) {
				s.logWait(s.primary.alarm(LogWarn), s.whySwitchoverWaits(), "switchover waits", s.whySwitchoverWaits())
			},
		},
		{
			"primary-unreached", "the primary answers no new connections, and no standby can take over now", "log how it is to be reached, and wait for a standby",
			func(s *facts) bool { return s.primary.whyClosed() != "" },
			func(s *decision) {
				s.logWait(LogError, "closed "+s.primary.name, "primary not reached", s.primary.whyClosed())
			},
		},
		{
			causeBalance, "the primary's node leads at least two maps more than a standby's, and all maps were unchanged for 10 s", "begin a switchover to the standby",
			func(s *facts) bool { return s.lighterPrimary() != nil }, (*decision).balancePrimary,
		},
		{
			"copy-balance", "a standby's node holds at least two copies more than a spare, and all maps were unchanged for 10 s", "make the spare a member in its place",
			func(s *facts) bool { return s.isQuiet() && s.members().lighter() != nil }, (*decision).balanceCopy,
		},
		{
			"steady", "the primary is heard", "nothing",
			func(*facts) bool { return true }, func(s *decision) { s.g.refusal = "" },
		},
	}
}

// failoverRule returns a rule that replaces the primary without its help.
func failoverRule(cause, when, do string) Rule {
	return Rule{cause, when, do, func(s *facts) bool { return s.cause == cause && s.candidate != nil }, (*decision).failOver}
}

// switchoverRule returns a rule that replaces the primary with its help.
func switchoverRule(cause, when, do string) Rule {
	return Rule{cause, when, do, func(s *facts) bool {
		p, to, _ := s.neededSwitchover()
		return p.cause == cause && to != nil && !s.isPausing(cause)
	}, (*decision).switchOver}
}

// membersRule returns a rule that changes the members.
func membersRule(name, when, do string) Rule {
	return Rule{name, when, do, func(s *facts) bool { rule, _ := s.neededMembers(); return rule == name }, (*decision).changeMembers}
}

var rules = Rules()

// decision carries a rule out. The conditions of the rules get the facts without it, so they
// can change nothing.
type decision struct {
	*facts
	m          *Monitor
	judgeAgain bool // the monitor's own state has changed: apply the rules again
}

// observe remembers what the facts show for the first time.
func (s *decision) observe() {
	s.g.since = s.since
	if f := s.g.failover; f.isCommitted() && f.Accepted.IsZero() && s.sameBoot && s.atPrimary.Epoch >= s.rec.Epoch {
		f.Accepted = s.now
	}
}

// apply carries out the first rule whose condition holds.
func (s *decision) apply() {
	for i := range rules {
		if r := &rules[i]; r.when(s.facts) {
			s.note(r)
			if r.do != nil {
				r.do(s)
			}
			return
		}
	}
}

// note remembers which rule applies, and logs it if it differs from the last logged one.
func (s *decision) note(r *Rule) {
	if s.g.rule.Name == r.Name || r.Name == ruleAwaited {
		return
	}
	s.g.rule = *r
	if s.g.ruleLogged == r.Name || (r.Name == ruleLearning || r.Name == ruleSuspected) && s.id != protocol.DefaultMap {
		return
	}
	s.g.ruleLogged = r.Name
	s.m.emit(Effect{Kind: EffectLog, Map: s.id, Text: "rule applies", Detail: r.Name + ": " + r.When})
}

func (s *decision) propose(c registry.Command) {
	s.g.proposed, s.g.proposedOn = s.now, s.rec.Version
	s.m.emit(Effect{Kind: EffectPropose, Map: s.id, Command: c})
}

// refuse stores why no replica is promoted, and logs it if it has changed.
func (s *decision) refuse(level LogLevel, why string) {
	if s.g.refusal != why {
		s.m.emit(Effect{Kind: EffectLog, Level: level, Map: s.id, Text: "failover refused", Detail: why})
	}
	s.g.refusal = why
}
