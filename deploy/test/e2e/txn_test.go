package e2e

import (
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// The example request in docs/http-api.md moves a job exactly once, and the library's conditions evaluate correctly.
func TestTxn_MultiKeyConditions(t *testing.T) {
	f := startShortCluster(t)
	doc, err := os.ReadFile(root + "/docs/http-api.md")
	require.NoError(t, err)
	request := regexp.MustCompile(`(?s)curl -m 15 http://127.0.0.1:8080(/v1/txn) -d '(.*?)'`).FindStringSubmatch(string(doc))
	require.NotNil(t, request)
	c, err := understudy.Open(understudy.Options{Monitors: []string{strings.TrimPrefix(f.MonitorURL(), "http://")}, SecretFile: f.SecretFile()})
	require.NoError(t, err)
	defer c.Close()
	cond := func(condition kv.Cond) bool {
		t.Helper()
		res, err := c.Txn(t.Context(), understudy.If(condition).Then())
		require.NoError(t, err)
		return res.Succeeded
	}
	move := func() int {
		t.Helper()
		status, _ := f.call(requestTimeout, http.MethodPost, f.MonitorURL()+request[1], request[2])
		return status
	}

	require.Equal(t, http.StatusPreconditionFailed, move(), "there is no job")
	revision, err := c.Put(t.Context(), "waiting/7", []byte("resize"))
	require.NoError(t, err)
	require.True(t, cond(understudy.Unchanged("waiting/7", revision)))
	require.False(t, cond(understudy.Unchanged("waiting/7", revision-1)))
	require.True(t, cond(understudy.Unchanged("running/7", 0)))
	require.False(t, cond(understudy.HasValue("running/7", nil)))

	require.Equal(t, http.StatusNoContent, move())
	require.True(t, cond(understudy.Absent("waiting/7")))
	require.False(t, cond(understudy.Present("waiting/7")))
	require.True(t, cond(understudy.HasValue("running/7", []byte("resize"))))
	require.False(t, cond(understudy.HasValue("running/7", []byte("other"))))

	_, err = c.Txn(t.Context(), understudy.If().Then(understudy.PutFor("waiting/7", []byte("resize"), time.Hour)))
	require.NoError(t, err)
	remaining, _, err := c.TTL(t.Context(), "waiting/7")
	require.NoError(t, err)
	require.InDelta(t, time.Hour, remaining, float64(10*time.Minute))
	require.Equal(t, http.StatusPreconditionFailed, move(), "the job runs already")
	require.True(t, cond(understudy.Present("waiting/7")))
}
