package daemon

import (
	"bytes"
	"context"
	"encoding/json"
	stdlog "log"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/spool"
)

func TestLogger_JSONFormat(t *testing.T) {
	var out bytes.Buffer
	log, err := NewLogger(&out, "json", "info")
	require.NoError(t, err)
	log.Debug().Msg("not shown")
	log.Info().Str("node", "app1").Msg("primary down, failing over")
	var line map[string]string
	require.NoError(t, json.Unmarshal(out.Bytes(), &line))
	require.Equal(t, "primary down, failing over", line["message"])
	require.Equal(t, "app1", line["node"])
	at, err := time.Parse(time.RFC3339Nano, line["time"])
	require.NoError(t, err)
	require.WithinDuration(t, time.Now(), at, time.Minute)
}

func TestLogger_ConsoleFormat(t *testing.T) {
	var out bytes.Buffer
	log, err := NewLogger(&out, "console", "debug")
	require.NoError(t, err)
	log.Debug().Int("epoch", 3).Msg("failover complete")
	require.Regexp(t, `^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z DBG failover complete epoch=3\n$`, out.String())
}

func TestLogger_AbbreviatesIDs(t *testing.T) {
	const id = "0123456789abcdef0123456789abcdef"
	for _, format := range []string{"console", "json"} {
		var out bytes.Buffer
		log, err := NewLogger(&out, format, "info")
		require.NoError(t, err)
		log.Info().Str("data", "/srv/"+id).Msg("m1-" + id + "@host is not of cluster " + id + ", " + id + "0")
		require.Contains(t, out.String(), "m1-01234567@host is not of cluster 01234567, "+id+"0")
		require.Contains(t, out.String(), "/srv/"+id)
	}
}

func TestLogger_RejectsUnknownSettings(t *testing.T) {
	_, err := NewLogger(&bytes.Buffer{}, "xml", "info")
	require.EqualError(t, err, `unknown log format "xml": must be console or json`)
	for _, level := range []string{"loud", "", "panic", "disabled"} {
		_, err = NewLogger(&bytes.Buffer{}, "json", level)
		require.ErrorContains(t, err, "must be trace, debug, info, warn or error")
	}
}

func TestBuildInfo(t *testing.T) {
	reg := prometheus.NewRegistry()
	require.NoError(t, registerBuildInfo(reg, "monitor"))
	families, err := reg.Gather()
	require.NoError(t, err)
	require.Len(t, families, 1)
	require.Equal(t, "understudy_build_info", families[0].GetName())
	require.InDelta(t, 1, families[0].GetMetric()[0].GetGauge().GetValue(), 0)
	require.ErrorContains(t, registerBuildInfo(reg, "monitor"), "register understudy_build_info")
}

// pausableWriter is a log sink that can be paused.
type pausableWriter struct {
	pause sync.Mutex // blocks Write while held
	text  strings.Builder
}

func (w *pausableWriter) Write(b []byte) (int, error) {
	w.pause.Lock()
	defer w.pause.Unlock()
	return w.text.Write(b)
}

func TestLogger_DoesNotBlockOnStalledOutput(t *testing.T) {
	var r pausableWriter
	o := spool.New(&r)
	defer o.Close()
	reg := prometheus.NewRegistry()
	require.NoError(t, registerDroppedLines(reg, o))
	log, err := NewLogger(o, "console", "info")
	require.NoError(t, err)
	r.pause.Lock()
	const line = "a long line"
	texts := slices.Repeat([]string{strings.Repeat("x", spool.MaxPending/100/20)}, 20)
	for range 250 {
		log.Info().Strs("texts", texts).Msg(line)
	}
	dropped := o.Dropped()
	require.InDelta(t, 100, dropped, 50, "one write is in flight, and as much is buffered")
	families, err := reg.Gather()
	require.NoError(t, err)
	require.InDelta(t, dropped, families[0].GetMetric()[0].GetCounter().GetValue(), 0)

	r.pause.Unlock()
	require.Eventually(t, func() bool {
		r.pause.Lock()
		defer r.pause.Unlock()
		return strings.Contains(r.text.String(), "WRN dropped log lines: output was blocked lines=")
	}, 10*time.Second, time.Millisecond)
	log.Info().Msg("logging resumed")
	o.Close()
	require.Equal(t, 250-dropped, strings.Count(r.text.String(), line))
	require.Contains(t, r.text.String(), "logging resumed\n")
	require.Equal(t, dropped, o.Dropped())
}

// A daemon must survive the exit of its log reader, and must not block on a stalled one. The test re-executes itself as
// the daemon, because Go exits on a broken pipe only for stdout and stderr.
func TestMain_SurvivesLossOfLogReader(t *testing.T) {
	const child = "UNDERSTUDY_TEST_LOG"
	if os.Getenv(child) != "" {
		parse := func(_ []string, out *spool.Writer) (validOptions, error) {
			return validOptions{Options{Log: zerolog.New(out)}}, nil
		}
		os.Exit(Main(nil, os.Stderr, "role", parse,
			func(context.Context, validOptions) error {
				_, _ = os.Stdin.Read(make([]byte, 1)) // wait until the reader is gone
				for range 100 {
					stdlog.Print(strings.Repeat("x", 40_000)) //nolint:forbidigo // as libraries do; more than a pipe holds
				}
				return nil
			}))
	}
	for name, readerExits := range map[string]bool{"reader exited": true, "reader stalled": false} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			read, write, err := os.Pipe()
			require.NoError(t, err)
			defer func() { _ = read.Close() }()
			cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestMain_SurvivesLossOfLogReader$")
			cmd.Env, cmd.Stderr = append(os.Environ(), child+"=1"), write
			stdin, err := cmd.StdinPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			require.NoError(t, write.Close())
			if readerExits {
				require.NoError(t, read.Close())
			}
			require.NoError(t, stdin.Close())
			require.NoError(t, cmd.Wait())
		})
	}
}

// validOptions is an Options that always passes validation.
type validOptions struct{ Options }

func (validOptions) Validate() error { return nil }

// gRPC and net/http write their errors to the standard logger.
func TestMain_SamplesStandardLogger(t *testing.T) {
	var out strings.Builder
	parse := func(_ []string, w *spool.Writer) (validOptions, error) {
		return validOptions{Options{Log: zerolog.New(w)}}, nil
	}
	Main(nil, &out, "role", parse, func(context.Context, validOptions) error {
		for range logs.Burst + 5 {
			stdlog.Print("bad frame") //nolint:forbidigo // as libraries do
		}
		return nil
	})
	require.Equal(t, logs.Burst, strings.Count(out.String(), "bad frame"))
	require.Contains(t, out.String(), `"line":"library error","dropped":5`)
}

func TestLogger_TruncatesStrings(t *testing.T) {
	for _, unit := range []string{"x", "\x00", `"`, `\`, "\n", "é", "😀"} {
		for offset := range 6 {
			var out bytes.Buffer
			log, err := NewLogger(&out, "json", "info")
			require.NoError(t, err)
			text := strings.Repeat("a", offset) + strings.Repeat(unit, 1100)
			log.Warn().Str("path", text).Str("after", "kept").Msg("request failed")
			require.Less(t, out.Len(), maxLogStringBytes+150)
			var line map[string]string
			require.NoError(t, json.Unmarshal(out.Bytes(), &line))
			prefix, truncated := strings.CutSuffix(line["path"], "…")
			require.True(t, truncated && strings.HasPrefix(text, prefix), "%q", line["path"])
			require.Equal(t, "kept", line["after"])
		}
	}
}

func TestLogger_KeepsMapNameInCommand(t *testing.T) {
	const command = "understudy backup save f --map shop-0123456789abcdef0123456789abcdef"
	var out strings.Builder
	log, err := NewLogger(&out, "console", "info")
	require.NoError(t, err)

	log.Info().Str("command", command).Send()
	require.Contains(t, out.String(), command)
}
