package daemon

import (
	"bytes"
	"context"
	"encoding/json"
	stdlog "log"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/spool"
)

func TestLoggerJSON(t *testing.T) {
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

func TestLoggerConsole(t *testing.T) {
	var out bytes.Buffer
	log, err := NewLogger(&out, "console", "debug")
	require.NoError(t, err)
	log.Debug().Int("epoch", 3).Msg("failover complete")
	require.Regexp(t, `^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z DBG failover complete epoch=3\n$`, out.String())
}

func TestLoggerCutsIDs(t *testing.T) {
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

func TestLoggerRefusesUnknownSettings(t *testing.T) {
	_, err := NewLogger(&bytes.Buffer{}, "xml", "info")
	require.EqualError(t, err, `log format "xml" is not known: console or json`)
	for _, level := range []string{"loud", "", "panic", "disabled"} {
		_, err = NewLogger(&bytes.Buffer{}, "json", level)
		require.ErrorContains(t, err, "is not known: trace, debug, info, warn or error")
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

// reader is a log whose reader can stop.
type reader struct {
	pause sync.Mutex // held: nothing is read
	text  strings.Builder
}

func (r *reader) Write(b []byte) (int, error) {
	r.pause.Lock()
	defer r.pause.Unlock()
	return r.text.Write(b)
}

func TestALogThatIsNotReadDoesNotBlock(t *testing.T) {
	var r reader
	o := spool.New(&r)
	defer o.Close()
	reg := prometheus.NewRegistry()
	require.NoError(t, registerOutput(reg, o))
	log, err := NewLogger(o, "console", "info")
	require.NoError(t, err)
	r.pause.Lock()
	line := strings.Repeat("x", spool.MaxPending/100)
	for range 250 {
		log.Info().Msg(line)
	}
	dropped := o.Dropped()
	require.InDelta(t, 100, dropped, 50, "one write is under way, and as much waits")
	families, err := reg.Gather()
	require.NoError(t, err)
	require.InDelta(t, dropped, families[0].GetMetric()[0].GetCounter().GetValue(), 0)

	r.pause.Unlock()
	require.Eventually(t, func() bool {
		r.pause.Lock()
		defer r.pause.Unlock()
		return strings.Contains(r.text.String(), "WRN lines of the log are missing, because it was not read lines=")
	}, 10*time.Second, time.Millisecond)
	log.Info().Msg("it goes on")
	o.Close()
	require.Equal(t, 250-dropped, strings.Count(r.text.String(), line))
	require.Contains(t, r.text.String(), "it goes on\n")
	require.Equal(t, dropped, o.Dropped())
}

// A daemon outlives the reader of its log, and does not wait for one that has stopped. This test runs
// itself as that daemon, because Go ends a process only for a broken pipe at stdout or stderr.
func TestADaemonDoesNotNeedTheReaderOfItsLog(t *testing.T) {
	const child = "UNDERSTUDY_TEST_LOG"
	if os.Getenv(child) != "" {
		os.Exit(Main(nil, os.Stderr, "role", func([]string, *spool.Writer) (fakeOptions, error) { return fakeOptions{}, nil },
			func(context.Context, fakeOptions) error {
				_, _ = os.Stdin.Read(make([]byte, 1)) // until the reader is gone
				for range 100 {
					stdlog.Print(strings.Repeat("x", 4096)) //nolint:forbidigo // as libraries do; more than a pipe holds
				}
				return nil
			}))
	}
	for name, ends := range map[string]bool{"it has ended": true, "it has stopped": false} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			read, write, err := os.Pipe()
			require.NoError(t, err)
			defer func() { _ = read.Close() }()
			cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestADaemonDoesNotNeedTheReaderOfItsLog$")
			cmd.Env, cmd.Stderr = append(os.Environ(), child+"=1"), write
			begin, err := cmd.StdinPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			require.NoError(t, write.Close())
			if ends {
				require.NoError(t, read.Close())
			}
			require.NoError(t, begin.Close())
			require.NoError(t, cmd.Wait())
		})
	}
}
