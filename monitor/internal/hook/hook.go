// Package hook notifies external systems of cluster events. It runs a command or calls a signed webhook on every
// primary change, and when no spare can replace a missing member. [Hook] reads the cluster history in its own
// goroutine, so it never delays a failover.
//
// The package may import pkg and the monitor's state machines, but no other package in monitor/internal.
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

	"understudy.example/pkg/daemon/eventlog"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
)

const (
	// attemptTimeout bounds one command execution or webhook call.
	attemptTimeout = 5 * time.Second
	// maxAttempts limits the delivery attempts per event. The backoff starts at firstRetryDelay and doubles.
	maxAttempts     = 4
	firstRetryDelay = time.Second
	// maxEventAge is the age beyond which an event is not delivered. A monitor reads the whole history on startup, and
	// would otherwise redeliver all of it.
	maxEventAge = time.Minute
)

// HeaderSignature is the webhook signature header. Its value is "sha256=" followed by the hex-encoded HMAC-SHA256 of
// the body, keyed with the webhook secret.
const HeaderSignature = "Understudy-Signature"

// Event is the JSON payload that a command receives on stdin and a webhook receives as its body.
type Event struct {
	V       int            `json:"v"`
	ID      uint64         `json:"id"` // history event ID; unchanged on redelivery
	Event   string         `json:"event"`
	Cluster string         `json:"cluster"`
	Map     string         `json:"map"` // the map's name
	Epoch   protocol.Epoch `json:"epoch"`
	Node    string         `json:"node"`
	Detail  string         `json:"detail"`
	At      time.Time      `json:"at"`
	// DurationMS is the duration of a primary change. It is omitted for other events.
	DurationMS int64 `json:"duration_ms,omitempty"`
}

// Options configures a [Hook].
type Options struct {
	Command string // a command for /bin/sh, or empty
	URL     string // the webhook's URL, or empty
	Secret  []byte // signing key for the webhook body; if empty, the body is unsigned
	// Proxy returns the proxy for a webhook request, as in [http.Transport]. It may be nil.
	Proxy func(*http.Request) (*url.URL, error)
	// Latest returns the cluster ID, the history, and a channel that is closed on the next change. The channel is nil
	// once the monitor has stopped.
	Latest func() (cluster string, history []registry.HistoryEvent, changed <-chan struct{})
	// IsLeader reports whether this monitor is the leader. Only the leader delivers events.
	IsLeader func() bool
	Dial     func(ctx context.Context, network, address string) (net.Conn, error)
	Metrics  *Metrics
	Log      zerolog.Logger
}

// Hook delivers history events to a command, a webhook, or both.
type Hook struct {
	opts   Options
	client *http.Client
}

// New returns a hook. Call [Hook.Run] to start it.
func New(o Options) *Hook {
	transport := &http.Transport{Proxy: o.Proxy, DialContext: o.Dial, DisableKeepAlives: true}
	return &Hook{opts: o, client: &http.Client{Transport: transport}}
}

// Run delivers events sequentially and in order until ctx is done or the monitor stops. It must be called exactly once,
// and always returns nil.
//
// Every monitor reads the events, but only the current leader delivers them. Deliveries are not recorded, so a
// restarted leader may redeliver the last minute's events with the same IDs, and an event is lost if the leader fails
// while delivering it.
func (h *Hook) Run(ctx context.Context) error {
	if h.opts.Command == "" && h.opts.URL == "" {
		return nil
	}
	lastSeenID := uint64(0)
	for {
		cluster, history, changed := h.opts.Latest()
		for _, e := range history {
			if e.ID > lastSeenID && shouldDeliver(e.Kind) && time.Since(e.At) < maxEventAge && h.opts.IsLeader() {
				h.deliver(ctx, newEvent(cluster, e))
			}
		}
		lastSeenID = max(lastSeenID, registry.LatestEventID(history))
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

func shouldDeliver(kind registry.EventKind) bool {
	return kind == registry.KindFailover || kind == registry.KindSwitchover || kind == registry.KindForcedFailover ||
		kind == registry.KindNoSpare
}

func newEvent(cluster string, e registry.HistoryEvent) Event {
	return Event{
		V:          1,
		ID:         e.ID,
		Event:      string(e.Kind),
		Cluster:    cluster,
		Map:        cmp.Or(e.MapName, protocol.DefaultMapName),
		Epoch:      e.Epoch,
		Node:       e.Node,
		Detail:     eventlog.Describe(e).Message,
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

// retry calls do until it succeeds or the attempts are exhausted. kind identifies the hook in logs and metrics.
func (h *Hook) retry(ctx context.Context, e Event, kind string, do func(context.Context) error) {
	log := h.opts.Log.With().Str("hook", kind).Str("event", e.Event).Uint64("id", e.ID).Logger()
	delay := firstRetryDelay
	for n := 1; ; n++ {
		attemptCtx, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := do(attemptCtx)
		cancel()
		switch {
		case err == nil:
			h.opts.Metrics.countDelivered(kind)
			log.Info().Msg("hook delivered")
			return
		case ctx.Err() != nil:
			return
		case n == maxAttempts:
			h.opts.Metrics.countDropped(kind)
			log.Error().Err(err).Int("tries", n).Msg("hook failed, giving up")
			return
		}
		log.Warn().Err(err).Int("try", n).Msg("hook failed, retrying")
		if wake.Sleep(ctx, delay) != nil {
			return
		}
		h.opts.Metrics.countRetry(kind)
		delay *= 2
	}
}

// runCommand runs the command, passing the event on stdin and in the environment.
func (h *Hook) runCommand(ctx context.Context, e Event, body []byte) error {
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", h.opts.Command)
	cmd.Env = append(os.Environ(),
		"UNDERSTUDY_EVENT="+e.Event,
		"UNDERSTUDY_MAP="+e.Map,
		"UNDERSTUDY_NODE="+e.Node,
		"UNDERSTUDY_DETAIL="+e.Detail,
	)
	cmd.Stdin = bytes.NewReader(body)
	cmd.WaitDelay = time.Second // A child process may keep the output pipe open.
	var out outputPrefix
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Run(); err != nil {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return fmt.Errorf("run command: %w: %s", err, out.text)
	}
	return nil
}

// outputPrefix retains the start of a command's output for the error message, and discards the rest.
type outputPrefix struct{ text []byte }

// Write implements io.Writer.
func (o *outputPrefix) Write(b []byte) (int, error) {
	const limit = 500
	o.text = append(o.text, b[:min(len(b), limit-min(limit, len(o.text)))]...)
	return len(b), nil
}

// callWebhook posts an event to the webhook. Any non-2xx status is an error.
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
		err = urlErr.Err // The URL may contain a token, so keep it out of the log.
	}
	if err != nil {
		return err
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, io.LimitReader(res.Body, 64<<10)) // Only the status matters.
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
