package admin

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/go-chi/chi/v5"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

func TestPartialRestore_IsAuditedAndCannotFloodHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		f := newFixture(t)
		f.Mux = chi.NewRouter()
		Route(f.Router, Options{Store: f, Coordinator: f, Membership: f, Users: &access.Users{Log: zerolog.New(&out)}})

		before := len(f.reg.History)
		for range maxPartialRestoreEvents + 1 {
			mustDo[struct{}](f, "POST", wire.PathPartialRestore, `{"name":"default","selection":"--key k","finished":true,"keys":3,"overwritten":1}`)
		}

		require.Equal(t, maxPartialRestoreEvents+1, strings.Count(out.String(), `"selection":"--key k"`))
		require.Len(t, f.reg.History, before+maxPartialRestoreEvents)
		require.Contains(t, eventlog.Describe(f.reg.History[before]).Message, "restored: 3, of which overwritten: 1")
	})
}
