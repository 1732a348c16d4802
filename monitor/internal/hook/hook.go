// Package hook reports events to the outside: it runs a command, or calls a signed webhook, for
// every change of the primary, and when no spare can replace a missing member. It reads the
// events from the history, so the cluster never waits for it.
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
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// tryTimeout bounds one attempt. There are up to tries attempts, with pauses that start at
	// firstPause and double.
	tryTimeout = 5 * time.Second
	tries      = 4
	firstPause = time.Second
	// freshFor is the maximum age of an event. A new leader reads the whole history, and older
	// events were reported by its predecessor.
	freshFor = time.Minute
)

// HeaderSignature is the header for "sha256=" and the HMAC-SHA256 of the body under the
// webhook's secret, in hexadecimal digits.
const HeaderSignature = "Understudy-Signature"

// Event is the JSON message of a hook: the standard input of a command, the body of a webhook.
type Event struct {
	V       int            `json:"v"`
	ID      uint64         `json:"id"` // of the event in the history: a repeated event has the same id
	Event   string         `json:"event"`
	Cluster string         `json:"cluster"`
	Map     string         `json:"map"` // its name
	Epoch   protocol.Epoch `json:"epoch"`
	Node    string         `json:"node"`
	Detail  string         `json:"detail"`
	At      time.Time      `json:"at"`
	// DurationMS is how long a change of the primary took; other events have none.
	DurationMS int64 `json:"duration_ms,omitempty"`
}

// Options are the dependencies of a [Hook].
type Options struct {
	Command string // run by the shell; empty: none
	URL     string // of a webhook; empty: none
	Secret  []byte // signs the webhook's body
	// Latest returns the cluster's id, the history, and a channel that is closed at the next
	// change. The channel is nil after the monitor has stopped.
	Latest func() (cluster string, history []registry.HistoryEvent, changed <-chan struct{})
	// Leads returns true if this monitor leads. Only the leader reports events.
	Leads   func() bool
	Dial    func(ctx context.Context, network, address string) (net.Conn, error)
	Metrics *Metrics
	Log     zerolog.Logger
}

// Hook reports events. Run it in one goroutine.
type Hook struct {
	opts   Options
	client *http.Client
}

// New returns a hook.
func New(o Options) *Hook {
	return &Hook{opts: o, client: &http.Client{Transport: &http.Transport{DialContext: o.Dial, DisableKeepAlives: true}}}
}

// Run reports events in order until ctx ends or the monitor stops. The leader at the time of an
// event reports it. A restarted leader may report the last minute again, under the same ids. An
// event is lost if the leader fails while it reports it.
func (h *Hook) Run(ctx context.Context) error {
	if h.opts.Command == "" && h.opts.URL == "" {
		return nil
	}
	seen := uint64(0)
	for {
		cluster, history, changed := h.opts.Latest()
		for _, e := range history {
			if e.ID > seen && isReported(e.Kind) && time.Since(e.At) < freshFor && h.opts.Leads() {
				h.deliver(ctx, eventOf(cluster, e))
			}
		}
		seen = max(seen, newest(history))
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

func newest(history []registry.HistoryEvent) uint64 {
	if len(history) == 0 {
		return 0
	}
	return history[len(history)-1].ID
}

func isReported(kind string) bool {
	return slices.Contains([]string{registry.KindFailover, registry.KindSwitchover, registry.KindOverride, registry.KindNoSpare}, kind)
}

func eventOf(cluster string, e registry.HistoryEvent) Event {
	name := cmp.Or(e.MapName, protocol.DefaultMapName)
	return Event{V: 1, ID: e.ID, Event: e.Kind, Cluster: cluster, Map: name, Epoch: e.Epoch, Node: e.Node, Detail: e.Detail, At: e.At, DurationMS: registry.DurationMS(e.TimelineMS)}
}

// deliver sends an event to all configured hooks.
func (h *Hook) deliver(ctx context.Context, e Event) {
	body, err := json.Marshal(e)
	if err != nil {
		h.opts.Log.Error().Err(err).Msg("event not encoded")
		return
	}
	if h.opts.Command != "" {
		h.retry(ctx, e, hookCommand, func(ctx context.Context) error { return h.run(ctx, e, body) })
	}
	if h.opts.URL != "" {
		h.retry(ctx, e, hookWebhook, func(ctx context.Context) error { return h.post(ctx, body) })
	}
}

// retry calls do until it succeeds or the attempts are used up.
func (h *Hook) retry(ctx context.Context, e Event, what string, do func(context.Context) error) {
	log := h.opts.Log.With().Str("hook", what).Str("event", e.Event).Uint64("id", e.ID).Logger()
	pause := firstPause
	for n := 1; ; n++ {
		bounded, cancel := context.WithTimeout(ctx, tryTimeout)
		err := do(bounded)
		cancel()
		switch {
		case err == nil:
			h.opts.Metrics.delivered(what)
			log.Info().Msg("hook delivered")
			return
		case ctx.Err() != nil:
			return
		case n == tries:
			h.opts.Metrics.dropped(what)
			log.Error().Err(err).Int("tries", n).Msg("hook given up")
			return
		}
		log.Warn().Err(err).Int("try", n).Msg("hook failed, trying again")
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
		h.opts.Metrics.retried(what)
		pause *= 2
	}
}

// run runs the command. The event is on its standard input and in its environment.
func (h *Hook) run(ctx context.Context, e Event, body []byte) error {
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", h.opts.Command)
	cmd.Env = append(os.Environ(), "UNDERSTUDY_EVENT="+e.Event, "UNDERSTUDY_MAP="+e.Map, "UNDERSTUDY_NODE="+e.Node, "UNDERSTUDY_DETAIL="+e.Detail)
	cmd.Stdin = bytes.NewReader(body)
	cmd.WaitDelay = time.Second // a grandchild may hold the pipe open
	var out head
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Run(); err != nil {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return fmt.Errorf("run the command: %w: %s", err, out.text)
	}
	return nil
}

// head keeps the first bytes of a command's output.
type head struct{ text []byte }

// Write implements io.Writer.
func (t *head) Write(b []byte) (int, error) {
	const most = 500
	t.text = append(t.text, b[:min(len(b), most-min(most, len(t.text)))]...)
	return len(b), nil
}

func (h *Hook) post(ctx context.Context, body []byte) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, h.opts.URL, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	if len(h.opts.Secret) > 0 {
		req.Header.Set(HeaderSignature, Sign(h.opts.Secret, body))
	}
	res, err := h.client.Do(req)
	if of, ok := errors.AsType[*url.Error](err); ok {
		err = of.Err // without the URL, which may have a token
	}
	if err != nil {
		return err
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, io.LimitReader(res.Body, 64<<10)) // only the status counts
	if res.StatusCode < 200 || res.StatusCode > 299 {
		return errors.New("the webhook answers " + res.Status)
	}
	return nil
}

// Sign returns the value of HeaderSignature for a body.
func Sign(secret, body []byte) string {
	mac := hmac.New(sha256.New, secret)
	mac.Write(body)
	return "sha256=" + hex.EncodeToString(mac.Sum(nil))
}
