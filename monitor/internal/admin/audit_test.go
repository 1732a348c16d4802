package admin

import (
	"errors"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/go-chi/chi/v5"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

func TestAudit_DoesNotSamplePossibleChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		f := newFixture(t)
		f.Mux = chi.NewRouter()
		Route(f.Router, Options{Store: f, Coordinator: f, Membership: f, Users: &access.Users{Log: zerolog.New(&out)}})

		f.nodesStalled = true
		f.requireRejected(problem.NoPrimary, "no primary in epoch", "POST", wire.PathRestore, `{"name":"default","epoch":9}`)
		require.EqualValues(t, 9, f.reg.Maps[0].Epoch)
		require.Regexp(t, `"audit":"admin",.*outcome unknown`, out.String())

		// Raft still commits the command of a client that has disconnected.
		out.Reset()
		f.err = errors.New("outcome unknown: context canceled")
		f.requireRejected(problem.Overloaded, "canceled", "PATCH", "/v1/config", `{"paused":true}`)
		require.Regexp(t, `"audit":"admin",.*paused.*outcome unknown`, out.String())

		out.Reset()
		f.requireRejected(problem.BadRequest, "invalid", "PATCH", "/v1/config", `{"unknown":true}`)
		require.Contains(t, out.String(), `"audit":"admin_failed"`)
	})
}

// Any user may request a map backup, so its audit line must be sampled regardless of the error.
func TestAudit_SamplesFailedBackup(t *testing.T) {
	for _, method := range []string{"GET", "HEAD"} {
		var out strings.Builder
		req := &request{r: httptest.NewRequestWithContext(t.Context(), method, wire.PathMapBackup+"/default", nil)}
		req.Users = &access.Users{Log: zerolog.New(&out)}
		req.audit(errors.New("the monitor is stopping"))
		require.Contains(t, out.String(), `"audit":"admin_failed"`)
	}
}

func TestAudit_RecordsGrantChanges(t *testing.T) {
	var out strings.Builder
	f := newFixture(t)
	f.Mux = chi.NewRouter()
	Route(f.Router, Options{Store: f, Coordinator: f, Membership: f, Users: &access.Users{Log: zerolog.New(&out)}})
	mustDo[wire.UserResponse](f, "POST", wire.PathUsers, `{"name":"ann","permission":"read"}`)

	mustDo[wire.GrantResponse](f, "PUT", "/v1/users/ann/grants/default", `{"permission":"write"}`)
	require.Regexp(t, `"audit":"admin",.*"PUT .*"object":"ann".*"map":"default","permission":"write"`, out.String())
	mustDo[wire.GrantResponse](f, "DELETE", "/v1/users/ann/grants/*", "")
	require.Regexp(t, `"audit":"admin",.*"DELETE .*"object":"ann".*"map":"\*"`, out.String())
}
