package server

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/hook"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

const (
	// healthInterval is the period of logHealth.
	healthInterval = 5 * time.Second
	// maxLoggedProblems limits the problems per log line, because each of 1,000 maps could contribute one.
	maxLoggedProblems = 5
)

// logHealth logs the web UI's summary while the cluster is unhealthy, until ctx is done. A process is expected to be
// missing briefly after a start or stop, so no other code warns about it. logHealth provides the warning if it does not
// come back. It also records outages, because building the status twice is costly with many maps.
func (m *monitor) logHealth(ctx context.Context, name string, log zerolog.Logger) error {
	var unhealthy daemon.FaultLog
	wasSilent := map[time.Time]bool{} // by the time of the last report
	for wake.Sleep(ctx, wake.Until(healthInterval)) == nil {
		if leader := m.store.LeaderName(); leader != name && leader != "" {
			unhealthy.Clear() // The leader logs it, and has the more accurate status.
			continue
		}
		status := m.coordinator.Cluster()
		status.Proxies, status.StaleProxies = m.proxyReports.List(status, m.users)

		// If this monitor was suspended or partitioned, all reports are late, so a proxy must be silent in two rounds.
		stale := status.StaleProxies
		status.StaleProxies = slices.DeleteFunc(slices.Clone(stale), func(p wire.ProxyActivity) bool {
			return !wasSilent[p.LastReport]
		})
		clear(wasSilent)
		for _, p := range stale {
			wasSilent[p.LastReport] = true
		}
		m.recordOutages(ctx, status, log)

		switch v := uiserver.NewStatus(name, status, uiserver.AllPermissions()); {
		case ctx.Err() != nil: // A stopped coordinator returns an empty status.
		case len(diagnose.Check(status, time.Now()).Faults()) > 0:
			level := zerolog.WarnLevel
			if v.Health == webui.Failure {
				// This may be the only error in the log, because the rules log a rejected failover at info level if the
				// primary was stopped or has never sent a heartbeat.
				level = zerolog.ErrorLevel
			}
			// Problem texts contain times, so deduplicate on their count instead.
			unhealthy.EventAt(&log, level, fmt.Sprint(v.Summary, len(v.Problems))).Str("summary", v.Summary).
				Strs("problems", v.Problems[:min(len(v.Problems), maxLoggedProblems)]).Msg("cluster is unhealthy")
		case unhealthy.Clear():
			log.Info().Str("summary", v.Summary).Msg("cluster is healthy")
		}
	}
	return nil
}

// newHook returns the hook that delivers the coordinator's events.
func (m *monitor) newHook(o Options, dial secure.Dial, log zerolog.Logger) *hook.Hook {
	return hook.New(hook.Options{
		Command: o.Hook.Command, URL: o.Hook.URL, Secret: o.Hook.Secret, Proxy: o.Hook.Proxy,
		Latest: func() (string, []registry.HistoryEvent, <-chan struct{}) {
			_, history, changed := m.coordinator.Latest()
			return m.store.State().Cluster, history, changed
		},
		MapCount: func() int { return len(m.store.State().Maps) },
		IsLeader: m.store.IsLeader,
		Dial:     dial,
		Metrics:  m.hookMetrics,
		Log:      log.With().Str("component", "hook").Logger(),
	})
}

// newAlerts returns the alerts that send logHealth's findings to hooks.
func (m *monitor) newAlerts(o Options, hooks *hook.Hook) *hook.Alerts {
	return hook.NewAlerts(hooks, hook.AlertOptions{
		Monitor: o.Name,
		Files:   disk.OS(),
		File:    filepath.Join(o.Data, "alert.json"),
		Leader:  m.store.LeaderName,
		Peers:   m.membership.PeerReports,
		Status:  m.coordinator.Cluster,
	})
}
