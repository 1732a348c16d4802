package cli

import (
	"context"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/api/httpapi"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// pagedMap is a map that calls beforePage for each page of a read except the first.
type pagedMap struct {
	kv.Service
	beforePage func(ctx context.Context, page int) error
}

func (p pagedMap) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	var previous int
	if _, err := fmt.Sscanf(r.Key, "%d", &previous); err == nil {
		if err := p.beforePage(ctx, previous+1); err != nil {
			return nil, err
		}
	}

	result, err := p.Service.Range(ctx, r)
	if err == nil {
		result.SetPageReader(r, p.Range)
	}
	return result, err
}

// sameReplicas serves all replicas from one map.
type sameReplicas struct{ service kv.Service }

func (s sameReplicas) Range(ctx context.Context, _ string, r *kv.RangeRequest) (*kv.RangeResult, error) {
	return s.service.Range(ctx, r)
}

// newPagedFixture returns a monitor whose map has one key for each page, and the output expected for that map.
func newPagedFixture(t *testing.T, pages int, beforePage func(context.Context, int) error) (*fakeMonitor, string) {
	t.Helper()
	f := newUnstartedFakeMonitor(t, "m1:8080")
	data := pagedMap{f.data, beforePage}
	f.serveMaps(t, data)

	api := httpapi.New(httpapi.Options{Service: data, Replicas: sameReplicas{data}, Name: "m1"})
	f.handlers["GET /v1/kv"] = api.ServeHTTP
	f.handlers["GET /v1/state"] = api.ServeHTTP

	var members []string
	value := strings.Repeat("v", kv.PageBytes)
	for page := range pages {
		key := fmt.Sprintf("%03d", page)
		f.put(t, key, value)
		members = append(members, `  "`+key+`": "`+value+`"`)
	}
	return f, "{\n" + strings.Join(members, ",\n") + "\n}\n"
}

// forEachStateCommand runs test in virtual time, for each command line that prints a map.
func forEachStateCommand(t *testing.T, test func(t *testing.T, words []string)) {
	t.Helper()
	for _, line := range []string{"-update -file -", "-get-state primary", "-get-state standby", "-get-state app1"} {
		t.Run(line, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, strings.Fields(line)) })
		})
	}
}

// failPage returns a beforePage function that fails the given page count times.
func failPage(failing int, count int32) func(context.Context, int) error {
	var reads atomic.Int32
	return func(_ context.Context, page int) error {
		if page == failing && reads.Add(1) <= count {
			return problem.Errorf(problem.Compacted, "compacted")
		}
		return nil
	}
}

// The transfer takes longer than both the timeout and the wait for a standby.
func TestPrintState_CompletesSlowTransfer(t *testing.T) {
	forEachStateCommand(t, func(t *testing.T, words []string) {
		f, want := newPagedFixture(t, 10, func(ctx context.Context, _ int) error { return wake.Sleep(ctx, 4*time.Second) })

		stdout, err := f.runInMemory(t, "{}", words...)

		require.NoError(t, err)
		require.Equal(t, want, stdout)
	})
}

func TestPrintState_RetriesBufferedOutput(t *testing.T) {
	forEachStateCommand(t, func(t *testing.T, words []string) {
		f, want := newPagedFixture(t, 3, failPage(2, 2))

		stdout, err := f.runInMemory(t, "{}", words...)

		require.NoError(t, err)
		require.Equal(t, want, stdout)
	})
}

func TestPrintState_PrintsNothingAfterLastRetry(t *testing.T) {
	forEachStateCommand(t, func(t *testing.T, words []string) {
		f, _ := newPagedFixture(t, 2, failPage(1, math.MaxInt32))

		stdout, err := f.runInMemory(t, "{}", append(words, "--timeout", "500ms")...)

		require.ErrorIs(t, err, errTransferBroken)
		require.Empty(t, stdout)
	})
}

func TestPrintState_LeavesBrokenStreamOpen(t *testing.T) {
	const pages = show.StateBufferBytes/kv.PageBytes + 4
	forEachStateCommand(t, func(t *testing.T, words []string) {
		f, whole := newPagedFixture(t, pages, failPage(pages-1, 1))

		stdout, err := f.runInMemory(t, "{}", words...)

		require.ErrorContains(t, err, "the output is incomplete: the transfer broke off")
		require.Equal(t, words[0] == "-update", strings.HasPrefix(err.Error(), "the keys were set"))
		require.Equal(t, problem.ExitUnavailable, framework.Spec{}.ExitCode(err))

		require.NotEmpty(t, stdout)
		require.Equal(t, whole[:len(stdout)], stdout)
		require.NotContains(t, stdout, "}")
	})
}
