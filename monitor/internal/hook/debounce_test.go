package hook

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/status/diagnose"
)

func finding(code diagnose.Code, node string) diagnose.Finding {
	return diagnose.Finding{Code: code, Subject: diagnose.Subject{Kind: diagnose.KindNode, Name: node}}
}

var (
	down       = finding(diagnose.NodeDown, "app2")
	catchingUp = finding(diagnose.NodeNotReady, "app2")
	diskFull   = finding(diagnose.DiskFull, "app1")
)

// timeline drives a leader's debouncer with one check per second.
type timeline struct {
	debouncer
	seconds   int64
	isOffline bool     // deliveries fail
	events    []string // such as "unhealthy@60"
}

func newTimeline() *timeline { return &timeline{hooks: []string{hookWebhook}} }

func (l *timeline) pass(seconds int, findings ...diagnose.Finding) {
	for range seconds {
		now := time.Unix(l.seconds, 0)
		l.observe(now, findings, true)
		if l.isDue(hookWebhook) && !l.isOffline {
			name := map[bool]string{true: "unhealthy", false: "healthy"}[l.alert.Unhealthy]
			l.events = append(l.events, fmt.Sprintf("%s@%d", name, l.seconds))
			l.markDelivered(now, l.alert.ID, hookWebhook)
		}
		l.seconds++
	}
}

func TestDebouncer_AnnouncesLastingChanges(t *testing.T) {
	for name, tc := range map[string]struct {
		scenario func(l *timeline) // followed by lasting health
		want     []string
	}{
		"just under a minute": {func(l *timeline) { l.pass(60, down) }, nil},
		"a minute":            {func(l *timeline) { l.pass(61, down) }, []string{"unhealthy@60", "healthy@121"}},
		"an hour":             {func(l *timeline) { l.pass(3600, down) }, []string{"unhealthy@60", "healthy@3660"}},
		"a minute of different faults": {func(l *timeline) {
			l.pass(40, down)
			l.pass(40, catchingUp)
		}, []string{"unhealthy@60", "healthy@140"}},
		"brief health": {func(l *timeline) {
			l.pass(100, down)
			l.pass(60)
			l.pass(100, down)
		}, []string{"unhealthy@60", "healthy@320"}},
		"brief second fault": {func(l *timeline) {
			l.pass(100, down)
			l.pass(60, down, diskFull)
		}, []string{"unhealthy@60", "healthy@220"}},
		"second fault that returns": {func(l *timeline) {
			l.pass(100, diskFull)
			l.pass(100, diskFull, down)
			l.pass(100, diskFull)
			l.pass(100, diskFull, down) // too soon to count as new
			l.pass(200, diskFull)
			l.pass(100, diskFull, down)
		}, []string{"unhealthy@60", "unhealthy@160", "unhealthy@660", "healthy@760"}},
		"crash loop": {func(l *timeline) {
			for range 360 {
				l.pass(2, down)
				l.pass(1, catchingUp)
				l.pass(7)
			}
		}, []string{"unhealthy@180", "healthy@3653"}},
		"four restarts": {func(l *timeline) {
			for range flapCount - 1 {
				l.pass(5, down)
				l.pass(65)
			}
		}, nil},
		"rolling restart of many nodes": {func(l *timeline) {
			for i := range 20 {
				cause := finding(diagnose.NodeDown, fmt.Sprint("app", i))
				l.pass(10, cause, diagnose.Finding{Code: diagnose.MapDegraded, Cause: &diagnose.Ref{Code: cause.Code, Subject: cause.Subject}})
				l.pass(10)
			}
		}, nil},
		"time as a follower does not count": {func(l *timeline) {
			l.pass(50, down)
			l.pause()
			l.pass(50, down)
		}, nil},
		"offline during the whole fault": {func(l *timeline) {
			l.isOffline = true
			l.pass(100, down)
			l.isOffline = false
		}, []string{"healthy@160"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := newTimeline()
			tc.scenario(l)
			l.pass(600)
			require.Equal(t, tc.want, l.events)
		})
	}
}

// The new leader's clock is behind the old one's.
func TestDebouncer_ContinuesPeersAlert(t *testing.T) {
	for isDelivered, want := range map[bool][]string{true: {"healthy@360"}, false: {"unhealthy@0", "healthy@360"}} {
		old := newTimeline()
		old.seconds = 1e6
		old.isOffline = !isDelivered
		old.pass(100, down)

		l := newTimeline()
		l.merge(old.alert, true)
		l.pass(300, down)
		l.pass(100)
		l.merge(old.alert, true)
		l.pass(100)
		require.Equal(t, want, l.events)
	}
}

func TestDebouncer_NamesNewAndFlappingFaultsFirst(t *testing.T) {
	l := newTimeline()
	l.pass(100, diskFull)
	for range 50 {
		l.pass(2, diskFull, catchingUp)
		l.pass(2, diskFull, down)
		l.pass(2, diskFull)
	}

	var causes []string
	for _, f := range l.causes() {
		causes = append(causes, string(f.Code)+f.Summary)
	}
	require.Equal(t, []string{"NODE_DOWN (repeatedly)", "NODE_NOT_READY (repeatedly)", "DISK_FULL"}, causes)
	require.Len(t, l.events, 2)
}

// The peer was partitioned from the leader and from the hook, and returns just before its node does.
func TestDebouncer_IgnoresOtherSideOfPartition(t *testing.T) {
	peer := newTimeline()
	peer.isOffline = true
	peer.pass(5)
	peer.pass(595, finding(diagnose.NodeDown, "app1"))

	l := newTimeline()
	l.pass(600, down, diskFull)
	l.merge(peer.alert, true)
	l.pass(2, down, diskFull)
	l.pass(300, diskFull)
	require.Equal(t, []string{"unhealthy@60"}, l.events)

	peer.merge(l.alert, false)
	require.Equal(t, l.alert, peer.alert)
}

func TestDebouncer_LimitsSendersThatDisagree(t *testing.T) {
	a, b := newTimeline(), newTimeline()
	for range 600 {
		a.pass(1, down)
		b.merge(a.alert, false)
		b.pass(1)
		a.merge(b.alert, false)
	}
	require.LessOrEqual(t, len(a.events)+len(b.events), 10)
}
