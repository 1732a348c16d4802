package kv

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestParseTTL_RoundsUpToSeconds(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"60": time.Minute, "1.5": 2 * time.Second, "1ns": time.Second, "59m59.9s": time.Hour, "7d": 168 * time.Hour, "1d12h": 36 * time.Hour,
		"8999999999": MaxTTL - time.Second, "8999999999.5": MaxTTL, "9000000000": MaxTTL, "104166d16h": MaxTTL,
	} {
		got, err := ParseTTL(text)
		require.NoError(t, err, text)
		require.Equal(t, want, got, text)
	}
}

func TestParseTTL_RejectsInvalidText(t *testing.T) {
	for _, text := range []string{
		"", "0", "0s", "0d", "-1", "-1s", "-1d", "1d-1h", "1d5", "d", "1.5d", "1w", " 1", "keep",
		"9000000000.1", "104166d16h1s", "104167d", "213504d", "100000d2500000h", "99999999999999999999",
	} {
		_, err := ParseTTL(text)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err), text)
	}
}

func FuzzParseTTL(f *testing.F) {
	f.Add("1d2h0.5s")
	f.Fuzz(func(t *testing.T, text string) {
		if ttl, err := ParseTTL(text); err == nil {
			require.NoError(t, (&Op{TTL: ttl}).checkTTL())
		}
	})
}

// replacedKey is a service whose key has a new lease at each read. Only the lease surviving exists when it is queried.
type replacedKey struct {
	Service
	current, surviving LeaseID
}

func (r *replacedKey) Range(context.Context, *RangeRequest) (*RangeResult, error) {
	r.current++
	return &RangeResult{Entries: []*Entry{{Lease: r.current}}}, nil
}

func (r *replacedKey) Lease(_ context.Context, request *LeaseRequest) (*LeaseResult, error) {
	if request.ID != r.surviving {
		return nil, LeaseNotFound(request.ID)
	}
	return &LeaseResult{Leases: []Lease{{Remaining: time.Minute}}}, nil
}

func TestReadTTL_StartsOverIfLeaseHasEnded(t *testing.T) {
	got, err := ReadTTL(t.Context(), &replacedKey{surviving: maxTTLAttempts}, 0, "k")
	require.NoError(t, err)
	require.Equal(t, TTLResult{Expires: true, Remaining: time.Minute}, got)

	_, err = ReadTTL(t.Context(), &replacedKey{surviving: maxTTLAttempts + 1}, 0, "k")
	require.Equal(t, problem.Overloaded, problem.CodeOf(err))
}
