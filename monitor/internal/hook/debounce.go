package hook

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

const (
	// holdTime is how long a finding, or health, must last before it is announced. It outlasts a restart.
	holdTime = time.Minute
	// A fault is flapping once it has appeared flapCount times, over at least flapTime. Appearances are counted per
	// subject, so a rolling restart of many processes does not add up to one flapping fault.
	flapCount = 5
	flapTime  = 3 * time.Minute
	// forgetTime is how long a finding must be absent before its return counts as a new fault.
	forgetTime = 2 * time.Minute
)

// debouncer decides when a series of health checks is worth a message, like the "for" clause of a Prometheus alert. It
// performs no I/O. The zero value is ready to use.
//
// It only advances alert, and queues nothing. What is delivered is derived from alert and the latest findings, so a
// delivery that succeeds after a long outage never describes the past.
type debouncer struct {
	hooks []string   // the kinds of hook that are configured
	alert wire.Alert // its slices are shared, and never modified

	findings       diagnose.Findings // of the latest check
	observingSince time.Time         // zero while paused
	stateSince     time.Time         // when findings last became empty or non-empty
	faults         map[diagnose.Ref]fault

	// These fields explain the alert, if this monitor raised it.
	newCodes []string          // the codes that no earlier event announced
	flapping diagnose.Findings // in ranking order
}

// fault is the recent history of one finding.
type fault struct {
	latest   diagnose.Finding
	since    time.Time // start of the current appearance; zero while the finding is absent
	lastSeen time.Time

	appearances     int // as a root cause, since the last event
	firstAppearance time.Time
}

// observe records a health check, and advances the alert if an event is due.
func (d *debouncer) observe(now time.Time, findings diagnose.Findings, hasLeader bool) {
	d.record(now, findings)
	isSteady := now.Sub(d.stateSince) >= holdTime

	switch {
	case len(findings) == 0:
		if isSteady && d.alert.Unhealthy {
			d.raise(now, false, d.alert.Codes)
		}
	case isSteady && !d.alert.Unhealthy, d.hasNewFault(now, hasLeader):
		d.raiseUnhealthy(now)
	case d.alert.Unhealthy && now.Sub(d.observingSince) >= forgetTime:
		d.forgetResolvedCodes(now)
	}
}

// pause records that another monitor is responsible. The time until the next check counts as neither state.
func (d *debouncer) pause() {
	d.observingSince = time.Time{}
	d.findings = nil
	for ref, f := range d.faults {
		f.since = time.Time{}
		d.faults[ref] = f
	}
}

func (d *debouncer) record(now time.Time, findings diagnose.Findings) {
	if d.observingSince.IsZero() {
		d.observingSince = now
		d.stateSince = now
	}
	if (len(findings) == 0) != (len(d.findings) == 0) {
		d.stateSince = now
	}
	d.findings = findings

	maps.DeleteFunc(d.faults, func(_ diagnose.Ref, f fault) bool { return now.Sub(f.lastSeen) >= forgetTime })
	next := make(map[diagnose.Ref]fault, len(d.faults))
	for ref, f := range d.faults {
		f.since = time.Time{}
		next[ref] = f
	}

	for _, finding := range findings {
		ref := diagnose.Ref{Code: finding.Code, Subject: finding.Subject}
		f := d.faults[ref]
		if f.since.IsZero() {
			f.appear(now, finding.Cause == nil)
		}
		f.latest = finding
		f.lastSeen = now
		next[ref] = f
	}
	d.faults = next
}

func (f *fault) appear(now time.Time, isRootCause bool) {
	f.since = now
	if !isRootCause {
		return
	}

	if f.appearances == 0 {
		f.firstAppearance = now
	}
	f.appearances++
}

// hasNewFault reports whether a current finding of a kind that was not announced has lasted, or is flapping.
func (d *debouncer) hasNewFault(now time.Time, hasLeader bool) bool {
	// Behind a flapping link, a monitor without a leader has findings that the others never see. They would keep
	// forgetting those findings, and it would keep announcing them.
	mayReportFlapping := hasLeader || !d.alert.Unhealthy

	for ref, f := range d.faults {
		if f.since.IsZero() || d.isAnnounced(ref.Code) {
			continue
		}

		isFlapping := f.appearances >= flapCount && now.Sub(f.firstAppearance) >= flapTime
		if now.Sub(f.since) >= holdTime || isFlapping && mayReportFlapping {
			return true
		}
	}
	return false
}

func (d *debouncer) isAnnounced(code diagnose.Code) bool {
	return d.alert.Unhealthy && slices.Contains(d.alert.Codes, string(code))
}

// raiseUnhealthy announces the current findings, and all phases of a flapping fault, such as a crash and the catching up
// after it.
func (d *debouncer) raiseUnhealthy(now time.Time) {
	var newCodes []string
	var flapping diagnose.Findings
	for ref, f := range d.faults {
		isFlapping := f.appearances >= flapCount
		if isFlapping {
			flapping = append(flapping, f.latest)
		}
		if (isFlapping || !f.since.IsZero()) && !d.isAnnounced(ref.Code) {
			newCodes = append(newCodes, string(ref.Code))
		}
	}
	slices.Sort(newCodes)
	newCodes = slices.Compact(newCodes)
	slices.SortFunc(flapping, func(a, b diagnose.Finding) int {
		return cmp.Or(cmp.Compare(a.Code.Rank(), b.Code.Rank()), cmp.Compare(a.Summary, b.Summary))
	})

	codes := newCodes
	if d.alert.Unhealthy {
		codes = slices.Concat(d.alert.Codes, newCodes)
	}
	d.raise(now, true, codes)
	d.newCodes, d.flapping = newCodes, flapping
}

// causes returns the root causes for the alert's text. A phone shows only its start, so what is new comes first.
func (d *debouncer) causes() diagnose.Findings {
	var causes diagnose.Findings
	for _, f := range d.flapping {
		f.Summary += " (repeatedly)"
		causes = append(causes, f)
	}
	for _, f := range d.findings.RootCauses() {
		if !d.flapping.ForSubject(f.Subject).Has(f.Code) {
			causes = append(causes, f)
		}
	}

	isNew := func(f diagnose.Finding) bool { return slices.Contains(d.newCodes, string(f.Code)) }
	return append(causes.Filter(isNew), causes.Filter(func(f diagnose.Finding) bool { return !isNew(f) })...)
}

// forgetResolvedCodes lets a fault be announced again, although another has kept the cluster unhealthy in between.
func (d *debouncer) forgetResolvedCodes(now time.Time) {
	isRecent := map[string]bool{}
	for ref := range d.faults {
		isRecent[string(ref.Code)] = true
	}

	codes := slices.DeleteFunc(slices.Clone(d.alert.Codes), func(code string) bool { return !isRecent[code] })
	if len(codes) < len(d.alert.Codes) {
		d.alert.Codes = codes
		d.alert.Version = d.nextVersion(now)
	}
}

// raise replaces the alert, whether or not it has been delivered.
func (d *debouncer) raise(now time.Time, isUnhealthy bool, codes []string) {
	version := d.nextVersion(now)
	d.replace(wire.Alert{Version: version, ID: version, Unhealthy: isUnhealthy, Codes: codes, Pending: d.hooks})
}

// merge reconciles the alert with that of a peer. hasLeader is true if this monitor is the sender, and has a leader.
func (d *debouncer) merge(peer wire.Alert, hasLeader bool) {
	switch {
	case peer.Version <= d.alert.Version:

	case hasLeader && !d.observingSince.IsZero() && peer.Unhealthy && d.alert.Unhealthy && peer.ID != d.alert.ID:
		// Both sides have reported a partition. The peer's alert lacks the leader's findings, which would then be
		// announced again.
		d.alert.Version = peer.Version + 1

	default:
		// Start over, so that two senders that disagree cannot contradict each other with every check.
		d.pause()
		d.replace(peer)
	}
}

func (d *debouncer) replace(a wire.Alert) {
	if a.ID != d.alert.ID {
		d.newCodes, d.flapping = nil, nil
		for ref, f := range d.faults {
			f.appearances = 0
			d.faults[ref] = f
		}
	}
	d.alert = a
}

// isDue reports whether this monitor should now deliver the alert to a kind of hook.
func (d *debouncer) isDue(hook string) bool {
	if d.observingSince.IsZero() || !slices.Contains(d.alert.Pending, hook) {
		return false
	}
	if !d.alert.Unhealthy {
		return len(d.findings) == 0
	}
	return slices.ContainsFunc(d.findings, func(f diagnose.Finding) bool { return d.isAnnounced(f.Code) })
}

// markDelivered records that a kind of hook has received the event with the given ID.
func (d *debouncer) markDelivered(now time.Time, id uint64, hook string) {
	if id == d.alert.ID {
		d.alert.Pending = slices.DeleteFunc(slices.Clone(d.alert.Pending), func(h string) bool { return h == hook })
		d.alert.Version = d.nextVersion(now)
	}
}

// nextVersion returns a hybrid logical timestamp, which exceeds the current version even if the clock is behind.
func (d *debouncer) nextVersion(now time.Time) uint64 {
	return max(d.alert.Version+1, uint64(max(now.UnixMilli(), 0)))
}
