package consensus

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestCommand_RoundTripsAndDetectsCorruption(t *testing.T) {
	c := register("app1")
	c.At = time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC)
	data, err := encodeCommand(c)
	require.NoError(t, err)
	got, err := decodeCommand(data, protocol.BuildInfo{})
	require.NoError(t, err)
	require.Equal(t, c, got)
	for i := range data { // Corruption of any byte is detected.
		data[i] ^= 1
		_, err := decodeCommand(data, protocol.BuildInfo{})
		require.Error(t, err, "byte %d", i)
		data[i] ^= 1
	}
}

// Arbitrary input is either rejected or applied, without a panic.
func FuzzDecodeCommand(f *testing.F) {
	good, err := encodeCommand(register("app1"))
	require.NoError(f, err)
	f.Add(good, []byte(`{"promote":{"map":0,"version":1,"primary":{"uuid":"u","incarnation":"1-a"}}}`))
	f.Add([]byte{format}, []byte(`{"set_members":{"members":["u"]}}`))
	f.Add([]byte("\x01\x00\x00\x00\x00{}"), good[entryHeader:])
	bootstrapped, err := registry.Registry{}.Apply(registry.Command{Init: &registry.Init{Cluster: "c", Settings: protocol.DefaultSettings()}})
	require.NoError(f, err)
	f.Fuzz(func(t *testing.T, raw, body []byte) {
		for _, data := range [][]byte{raw, entry(t, format, string(body))} {
			c, err := decodeCommand(data, protocol.BuildInfo{})
			if err != nil {
				continue
			}
			next, err := bootstrapped.Apply(c)
			require.True(t, err == nil || next.LastEventID == bootstrapped.LastEventID, "a rejected command must have no effect")
		}
	})
}

func FuzzDecodeSnapshot(f *testing.F) {
	f.Add([]byte(`{"format":2,"registry":{"cluster":"c","maps":{"0":{"epoch":3}}}}`))
	f.Add([]byte(`{"format":3}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		state, err := decodeSnapshot(bytes.NewReader(data), protocol.BuildInfo{})
		if err != nil {
			return
		}
		var out bytes.Buffer
		require.NoError(t, encodeSnapshot(&out, state))
		reloaded, err := decodeSnapshot(&out, protocol.BuildInfo{})
		require.NoError(t, err)
		require.Len(t, reloaded.Maps, len(state.Maps))
	})
}

func TestTranslateError_MapsRaftErrors(t *testing.T) {
	for _, c := range []struct {
		raft, want error
		code       problem.Code // A command that may have been applied must not be reported as rejected.
	}{
		{raft.ErrNotLeader, ErrNotLeader, problem.NoLeader},
		{raft.ErrLeadershipTransferInProgress, ErrNotLeader, problem.NoLeader},
		{raft.ErrEnqueueTimeout, ErrNotLeader, problem.NoLeader},
		{raft.ErrRaftShutdown, ErrClosed, problem.Overloaded},
		{raft.ErrLeadershipLost, ErrOutcomeUnknown, problem.OutcomeUnknown},
		{errors.New("no space left on device"), ErrOutcomeUnknown, problem.OutcomeUnknown},
	} {
		require.ErrorIs(t, translateError(c.raft), c.want)
		require.Equal(t, c.code, problem.CodeOf(translateError(c.raft)))
	}
}

func TestMonitorName_ParsesRaftID(t *testing.T) {
	require.Equal(t, "m-1", monitorName(identity{Name: "m-1", UUID: "abc"}.raftID()))
	require.Empty(t, monitorName(""))
}

func TestRaftLogger_MapsFieldsAndLevels(t *testing.T) {
	var out bytes.Buffer
	l := raftLogger(zerolog.New(&out)).With("peer", "m2").Named("snap")
	l.Warn("it broke", "error", errors.New("a reason"), "servers", hclog.Fmt("%d of %d", 1, 3), "n", 4)
	require.JSONEq(t, `{"level":"warn","raft":"it broke","peer":"m2","error":"a reason","servers":"1 of 3","n":4,"message":"raft message"}`, out.String())
	for level, want := range map[hclog.Level]string{
		hclog.Trace: "trace", hclog.Debug: "debug", hclog.Info: "debug", hclog.Warn: "warn", hclog.Error: "error",
	} {
		out.Reset()
		l.Log(level, "x")
		require.Contains(t, out.String(), `"level":"`+want+`"`)
	}
}
