// Package hook notifies external systems of cluster events. It runs a command or calls a signed webhook on every
// primary change. [Hook] reads the cluster history in its own goroutine, so it never delays a failover. [Alerts] uses
// the same hooks to report changes of the cluster's health.
//
// The package may import pkg and the monitor's state machines, but no other package in monitor/internal.
package hook

import (
	"bytes"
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
	"strings"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
)

const (
	// attemptTimeout bounds one command execution or webhook call. It is generous, because a slow receiver would otherwise
	// get a copy with every retry.
	attemptTimeout = 30 * time.Second
	// maxAttempts limits the delivery attempts per event. The backoff starts at firstRetryDelay and doubles.
	maxAttempts     = 4
	firstRetryDelay = time.Second
	// maxEventAge is the age beyond which an event is not delivered. A monitor reads the whole history on startup, and
	// would otherwise redeliver all of it.
	maxEventAge = time.Minute
	// A primary change waits for more maps to follow it until none has for moveDelay. Maps belong to the same change if they
	// move within maxMoveSpread of it.
	moveDelay     = time.Second
	maxMoveSpread = 30 * time.Second
)

// HeaderSignature is the webhook signature header. Its value is "sha256=" followed by the hex-encoded HMAC-SHA256 of
// the body, keyed with the webhook secret.
const HeaderSignature = "Understudy-Signature"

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
	// MapCount returns the number of maps.
	MapCount func() int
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
	return &Hook{opts: o, client: &http.Client{Transport: transport, CheckRedirect: checkRedirect}}
}

// checkRedirect stops at a redirect that drops the event, such as one to a login page, whose 200 would count as success.
func checkRedirect(next *http.Request, via []*http.Request) error {
	const maxRedirects = 10
	if next.Method != http.MethodPost || len(via) >= maxRedirects {
		return http.ErrUseLastResponse
	}
	return nil
}

// Run delivers events sequentially and in order until ctx is done or the monitor stops. It must be called exactly once,
// and always returns nil.
//
// Every monitor reads the events, but only the current leader delivers them. Deliveries are not recorded, so a
// restarted leader may redeliver the last minute's events with the same IDs, and an event is lost if the leader fails
// while delivering it.
func (h *Hook) Run(ctx context.Context) error {
	if len(h.kinds()) == 0 {
		return nil
	}

	var lastSeenID uint64
	var busyTime time.Duration // of the last pass, which does not count toward the age of the events that waited for it
	announced := announcedEpochs{}
	for {
		start := time.Now()
		cluster, history, changed := h.opts.Latest()
		for _, e := range history {
			if e.ID <= lastSeenID || !isPrimaryChange(e.Kind) || announced.has(e) || start.Sub(e.At) >= maxEventAge+busyTime {
				continue
			}

			// Followers keep track too, so that a new leader does not announce the remaining maps again.
			wasLeader := h.opts.IsLeader()
			moves := h.awaitMoves(ctx, e, announced)
			for _, move := range moves {
				announced[move.Map] = move.Epoch
			}
			if wasLeader {
				h.deliver(ctx, newEvent(cluster, moves))
			}
		}
		lastSeenID = max(lastSeenID, registry.LatestEventID(history))
		busyTime = time.Since(start)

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

// awaitMoves returns the result of [movesWith] once it has all maps, or has stopped growing.
func (h *Hook) awaitMoves(
	ctx context.Context, e registry.HistoryEvent, announced announcedEpochs,
) (moves []registry.HistoryEvent) {
	const pollInterval = 50 * time.Millisecond

	for grewAt := time.Now(); ; {
		_, history, _ := h.opts.Latest()
		latest := movesWith(e, history, announced)
		if len(latest) > len(moves) {
			moves = latest
			grewAt = time.Now()
		}

		if len(moves) >= h.opts.MapCount() || time.Since(grewAt) >= moveDelay || wake.Sleep(ctx, pollInterval) != nil {
			return moves
		}
	}
}

// kinds returns the kinds of hook that are configured.
func (h *Hook) kinds() []string {
	var kinds []string
	if h.opts.Command != "" {
		kinds = append(kinds, hookCommand)
	}
	if h.opts.URL != "" {
		kinds = append(kinds, hookWebhook)
	}
	return kinds
}

// deliver sends a history event to all configured hooks.
func (h *Hook) deliver(ctx context.Context, e Event) {
	for _, kind := range h.kinds() {
		h.retry(ctx, e, kind, func(ctx context.Context) error { return h.send(ctx, kind, e) })
	}
}

// send makes one attempt to deliver e to one kind of hook.
func (h *Hook) send(ctx context.Context, kind string, e Event) error {
	body, err := json.Marshal(e)
	if err != nil {
		return fmt.Errorf("encode event: %w", err)
	}
	if kind == hookCommand {
		return h.runCommand(ctx, e, body)
	}
	return h.callWebhook(ctx, body)
}

func (h *Hook) logger(kind string, e Event) zerolog.Logger {
	return h.opts.Log.With().Str("hook", kind).Str("event", e.Event).Uint64("id", e.ID).Logger()
}

// retry calls do until it succeeds or the attempts are exhausted. kind identifies the hook in logs and metrics.
func (h *Hook) retry(ctx context.Context, e Event, kind string, do func(context.Context) error) {
	log := h.logger(kind, e)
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
		"UNDERSTUDY_MAPS="+strings.Join(e.Maps, " "),
		"UNDERSTUDY_NODE="+e.Node,
		"UNDERSTUDY_DETAIL="+e.Detail,
		"UNDERSTUDY_TEXT="+e.Text,
	)
	cmd.Stdin = bytes.NewReader(body)
	var out outputPrefix
	cmd.Stdout, cmd.Stderr = &out, &out

	// A timeout kills the shell's children too, which would otherwise pile up as an alert is retried.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }

	// A successful command may leave a child that keeps the output pipe open, as mailers do.
	cmd.WaitDelay = time.Second
	if err := cmd.Run(); err != nil && !errors.Is(err, exec.ErrWaitDelay) {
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
