package server

import (
	"errors"
	"net/url"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/hook"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/secure"
)

// Hook configures the reports of events to the outside. Empty: there are none.
type Hook struct {
	Command string // run by the shell; gets the event as JSON on its standard input
	URL     string // called with the event as JSON
	Secret  []byte // signs the webhook's body
}

func (h Hook) validate() error {
	if h.URL == "" {
		if len(h.Secret) > 0 {
			return errors.New("-webhook-secret-file belongs to -webhook: give the URL as well")
		}
		return nil
	}
	if u, err := url.Parse(h.URL); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		return errors.New("-webhook is not a URL such as https://example.org/understudy") // it may have a token
	}
	return nil
}

// newHook returns the hook that reports the coordinator's events.
func (m *monitor) newHook(o Options, dial secure.Dial, log zerolog.Logger) *hook.Hook {
	return hook.New(hook.Options{
		Command: o.Hook.Command, URL: o.Hook.URL, Secret: o.Hook.Secret,
		Latest: func() (string, []registry.HistoryEvent, <-chan struct{}) {
			_, history, changed := m.coordinator.Latest()
			return m.registry.State().Cluster, history, changed
		},
		Leads: m.registry.Leader, Dial: dial, Metrics: m.hooks, Log: log.With().Str("component", "hook").Logger(),
	})
}
