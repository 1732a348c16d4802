// Package hook reports events to programs outside the cluster. It runs a command, or calls a signed webhook, for
// every change of a primary, and when no spare can replace a missing member. [Hook] reads the events from the
// cluster's history in a goroutine of its own, so a failover never waits for it.
package hook

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// attemptTimeout bounds one run of the command, or one call of the webhook.
	attemptTimeout = 5 * time.Second
	// maxAttempts bounds the attempts for one event. The delay between them starts at firstRetryDelay, and doubles.
	maxAttempts     = 4
	firstRetryDelay = time.Second
	// maxEventAge is the age above which an event is not reported. A monitor that starts reads the whole history, and
	// would otherwise report all of it again.
	maxEventAge = time.Minute
)

// HeaderSignature is the header that signs a webhook's request. Its value is "sha256=" and the HMAC-SHA256 of the
// body under the webhook's secret, in hexadecimal digits.
const HeaderSignature = "Understudy-Signature"

// Event is the JSON message of a hook: the standard input of a command, the body of a webhook.
type Event struct {
	V       int            `json:"v"`
	ID      uint64         `json:"id"` // the id in the history; a repeated event has the same id
	Event   string         `json:"event"`
	Cluster string         `json:"cluster"`
	Map     string         `json:"map"` // the map's name
	Epoch   protocol.Epoch `json:"epoch"`
	Node    string         `json:"node"`
	Detail  string         `json:"detail"`
	At      time.Time      `json:"at"`
	// DurationMS is how long a change of the primary took; other events have none.
	DurationMS int64 `json:"duration_ms,omitempty"`
}

// Options are the dependencies of a [Hook].
type Options struct {
	Command string // a command for /bin/sh, or empty
	URL     string // the webhook's URL, or empty
	Secret  []byte // the key that signs the webhook's body; without one it is not signed
	// Proxy returns the proxy for a request to the webhook, as in [http.Transport]. It may be nil.
	Proxy func(*http.Request) (*url.URL, error)
	// Latest returns the cluster's id, the history, and a channel that is closed at the next
	// change. The channel is nil after the monitor has stopped.
	Latest func() (cluster string, history []registry.HistoryEvent, changed <-chan struct{})
	// IsLeader reports whether this monitor leads. Only the leader reports events.
	IsLeader func() bool
	Dial     func(ctx context.Context, network, address string) (net.Conn, error)
	Metrics  *Metrics
	Log      zerolog.Logger
}

// Hook reports the events of the history to a command, a webhook, or both.
type Hook struct {
	opts   Options
	client *http.Client
}

// New returns a hook. [Hook.Run] starts it.
func New(o Options) *Hook {
	transport := &http.Transport{Proxy: o.Proxy, DialContext: o.Dial, DisableKeepAlives: true}
	return &Hook{opts: o, client: &http.Client{Transport: transport}}
}

// Run reports events in order, one at a time, until ctx ends or the monitor stops. It must be called once, and
// always returns nil.
//
// Every monitor reads the events, and the one that leads at that moment reports them. The monitors do not record
// what was reported. So a restarted leader may report the last minute again, under the same ids, and an event is
// lost if the leader fails while it reports it.
func (h *Hook) Run(ctx context.Context) error {
	if h.opts.Command == "" && h.opts.URL == "" {
		return nil
	}
	seen := uint64(0)
	for {
		cluster, history, changed := h.opts.Latest()
		for _, e := range history {
			if e.ID > seen && isReported(e.Kind) && time.Since(e.At) < maxEventAge && h.opts.IsLeader() {
				h.deliver(ctx, eventOf(cluster, e))
			}
		}
		seen = max(seen, latestID(history))
		if changed == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

func latestID(history []registry.HistoryEvent) uint64 {
	if len(history) == 0 {
		return 0
	}
	return history[len(history)-1].ID
}

func isReported(kind string) bool {
	switch kind {
	case registry.KindFailover, registry.KindSwitchover, registry.KindForcedFailover, registry.KindNoSpare:
		return true
	}
	return false
}

func eventOf(cluster string, e registry.HistoryEvent) Event {
	return Event{
		V:          1,
		ID:         e.ID,
		Event:      e.Kind,
		Cluster:    cluster,
		Map:        cmp.Or(e.MapName, protocol.DefaultMapName),
		Epoch:      e.Epoch,
		Node:       e.Node,
		Detail:     e.Detail,
		At:         e.At,
		DurationMS: registry.DurationMS(e.TimelineMS),
	}
}

// deliver sends an event to all configured hooks.
func (h *Hook) deliver(ctx context.Context, e Event) {
	body, err := json.Marshal(e)
	if err != nil {
		h.opts.Log.Error().Err(err).Msg("failed to encode hook event")
		return
	}
	if h.opts.Command != "" {
		h.retry(ctx, e, hookCommand, func(ctx context.Context) error { return h.runCommand(ctx, e, body) })
	}
	if h.opts.URL != "" {
		h.retry(ctx, e, hookWebhook, func(ctx context.Context) error { return h.callWebhook(ctx, body) })
	}
}

// retry calls do until it succeeds or the attempts are used up. kind names the hook in the log and the metrics.
func (h *Hook) retry(ctx context.Context, e Event, kind string, do func(context.Context) error) {
	log := h.opts.Log.With().Str("hook", kind).Str("event", e.Event).Uint64("id", e.ID).Logger()
	delay := firstRetryDelay
	for n := 1; ; n++ {
		bounded, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := do(bounded)
		cancel()
		switch {
		case err == nil:
			h.opts.Metrics.delivered(kind)
			log.Info().Msg("hook delivered")
			return
		case ctx.Err() != nil:
			return
		case n == maxAttempts:
			h.opts.Metrics.dropped(kind)
			log.Error().Err(err).Int("tries", n).Msg("hook failed, giving up")
			return
		}
		log.Warn().Err(err).Int("try", n).Msg("hook failed, retrying")
		select {
		case <-ctx.Done():
			return
		case <-time.After(delay):
		}
		h.opts.Metrics.retried(kind)
		delay *= 2
	}
}

// runCommand runs the command. The event is on its standard input and in its environment.
func (h *Hook) runCommand(ctx context.Context, e Event, body []byte) error {
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", h.opts.Command)
	cmd.Env = append(os.Environ(),
		"UNDERSTUDY_EVENT="+e.Event,
		"UNDERSTUDY_MAP="+e.Map,
		"UNDERSTUDY_NODE="+e.Node,
		"UNDERSTUDY_DETAIL="+e.Detail,
	)
	cmd.Stdin = bytes.NewReader(body)
	cmd.WaitDelay = time.Second // A child of the command may keep the output's pipe open.
	var out outputHead
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Run(); err != nil {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return fmt.Errorf("run command: %w: %s", err, out.text)
	}
	return nil
}

// outputHead keeps the first bytes of a command's output for the error message, and discards the rest.
type outputHead struct{ text []byte }

// Write implements io.Writer.
func (o *outputHead) Write(b []byte) (int, error) {
	const limit = 500
	o.text = append(o.text, b[:min(len(b), limit-min(limit, len(o.text)))]...)
	return len(b), nil
}

// callWebhook posts an event to the webhook. Any status but 2xx is an error.
func (h *Hook) callWebhook(ctx context.Context, body []byte) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, h.opts.URL, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	if len(h.opts.Secret) > 0 {
		req.Header.Set(HeaderSignature, Sign(h.opts.Secret, body))
	}
	res, err := h.client.Do(req)
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		err = urlErr.Err // The URL may contain a token, so it must not reach the log.
	}
	if err != nil {
		return err
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, io.LimitReader(res.Body, 64<<10)) // Only the status counts.
	if res.StatusCode < 200 || res.StatusCode > 299 {
		return errors.New("webhook returned " + res.Status)
	}
	return nil
}

// Sign returns the value of HeaderSignature for a body.
func Sign(secret, body []byte) string {
	mac := hmac.New(sha256.New, secret)
	mac.Write(body)
	return "sha256=" + hex.EncodeToString(mac.Sum(nil))
}
